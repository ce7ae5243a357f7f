"""The same job for RQ and for Celery."""

from celery_app import app

from reports.models import Report


def count_words(report_id: int) -> int:
    """Finish a report and tell its owner. An empty text makes the job fail, so that you can try out the dead list."""
    report = Report.objects.get(id=report_id)
    report.words = len(report.text.split())
    report.save()
    report.owner.email_user(f"Report {report.id} is ready", f"Your text has {report.words} words.")
    if not report.words:
        raise ValueError("the text is empty")
    return report.words


count_words_task = app.task(count_words)
