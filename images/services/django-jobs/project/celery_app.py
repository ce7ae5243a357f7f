"""The project's Celery application."""

from celery import Celery

app = Celery("project", include=["reports.tasks"])
app.config_from_object("django.conf:settings", namespace="CELERY")
