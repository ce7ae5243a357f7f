"""One page, and the pages of django-allauth. Accounts come only from the provider."""

from django.urls import include, path
from django.views.generic import RedirectView
from reports import views

urlpatterns = [
    path("", views.home),
    path("reports/", views.order_report),
    path("accounts/signup/", RedirectView.as_view(url="/")),
    path("accounts/", include("allauth.urls")),
]
