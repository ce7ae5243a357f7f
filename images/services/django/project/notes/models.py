"""The example's one model."""

from django.db import models


class Note(models.Model):
    """A text with an optional file."""

    title = models.CharField(max_length=200)
    text = models.TextField()
    attachment = models.FileField(upload_to="%Y/%m", blank=True)
    changed = models.DateTimeField(auto_now=True)

    def __str__(self):
        return self.title
