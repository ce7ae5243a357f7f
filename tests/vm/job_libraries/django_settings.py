import os

SECRET_KEY = "test"
INSTALLED_APPS = ["django_tasks_db"]
DATABASES = {"default": {"ENGINE": "django.db.backends.postgresql", "HOST": "db", "NAME": "jobs", "USER": "jobs"}}
DATABASES["default"]["PASSWORD"] = os.environ["DB_PASSWORD"]
TASKS = {"default": {"BACKEND": "django_tasks_db.DatabaseBackend"}}
