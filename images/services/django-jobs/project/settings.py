"""Settings of the example project."""

import os
from pathlib import Path

SECRET_KEY = Path("/etc/spare/secrets/secret_key").read_text()
# The site answers under the address that the client used. List your host names to allow only those.
ALLOWED_HOSTS = ["*"]
SECURE_PROXY_SSL_HEADER = ("HTTP_X_FORWARDED_PROTO", "https")
ROOT_URLCONF = "urls"
USE_TZ = True
TIME_ZONE = "UTC"
SITE_ID = 1

# PostgreSQL identifies the user by the Unix socket.
DATABASES = {"default": {"ENGINE": "django.db.backends.postgresql", "NAME": "django"}}
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"

# The queues are in database 0. The sessions are in database 1, so that clearing the cache deletes no job.
REDIS_URL = CELERY_BROKER_URL = CELERY_RESULT_BACKEND = os.environ["REDIS_URL"]
CACHES = {"default": {"BACKEND": "django_redis.cache.RedisCache", "LOCATION": REDIS_URL.removesuffix("0") + "1"}}
SESSION_ENGINE = "django.contrib.sessions.backends.cache"

# By default Django sends mail to localhost:25, which leads to the outbox.
DEFAULT_FROM_EMAIL = "reports@example.test"

LOGIN_URL = LOGIN_REDIRECT_URL = "/"
ACCOUNT_EMAIL_VERIFICATION = "none"
SOCIALACCOUNT_PROVIDERS = {
    "keycloak": {
        "KEYCLOAK_URL": os.environ["OAUTH_URL"],
        "KEYCLOAK_REALM": "main",
        # The gateway replaces this secret with the real one, which never enters a domain.
        "APP": {"client_id": os.environ["OAUTH_CLIENT"], "secret": "unused"},
    }
}
LOGGING = {
    "version": 1,
    "disable_existing_loggers": False,
    "handlers": {"stderr": {"class": "logging.StreamHandler"}},
    "root": {"handlers": ["stderr"], "level": "ERROR"},
}

INSTALLED_APPS = [
    "reports",
    *(f"django.contrib.{name}" for name in ("auth", "contenttypes", "sites")),
    *("allauth", "allauth.account", "allauth.socialaccount", "allauth.socialaccount.providers.keycloak"),
]
MIDDLEWARE = [
    "django.middleware.security.SecurityMiddleware",
    "django.contrib.sessions.middleware.SessionMiddleware",
    "django.middleware.common.CommonMiddleware",
    "django.middleware.csrf.CsrfViewMiddleware",
    "django.contrib.auth.middleware.AuthenticationMiddleware",
    "django.middleware.clickjacking.XFrameOptionsMiddleware",
]
_CONTEXT_PROCESSORS = ["django.template.context_processors.request", "django.contrib.auth.context_processors.auth"]
TEMPLATES = [
    {
        "BACKEND": "django.template.backends.django.DjangoTemplates",
        "APP_DIRS": True,
        "OPTIONS": {"context_processors": _CONTEXT_PROCESSORS},
    }
]
