"""Lists a user's reports, and queues the job for a new one."""

from django.conf import settings
from django.contrib.auth.decorators import login_required
from django.http import HttpRequest, HttpResponse
from django.shortcuts import redirect, render
from django.views.decorators.http import require_POST
from redis import Redis
from rq import Queue

from reports.models import Report
from reports.tasks import count_words, count_words_task


def home(request: HttpRequest) -> HttpResponse:
    """Show the user's reports, or the button to log in."""
    return render(request, "home.html", {"reports": Report.objects.filter(owner=request.user.id).order_by("id")})


@require_POST
@login_required
def order_report(request: HttpRequest) -> HttpResponse:
    """Save a text, and leave the counting to the queue that the user has chosen."""
    report = Report.objects.create(owner=request.user, text=request.POST.get("text", ""))
    if request.POST.get("queue") == "celery":
        count_words_task.delay(report.id)
    else:
        Queue(connection=Redis.from_url(settings.REDIS_URL)).enqueue(count_words, report.id)
    return redirect("/")
