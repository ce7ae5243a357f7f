"""The data of the example."""

from django.conf import settings
from django.db import models


class Report(models.Model):
    """A text whose words a job counts."""

    owner = models.ForeignKey(settings.AUTH_USER_MODEL, models.CASCADE)
    text = models.TextField()
    words = models.IntegerField(null=True)
