"""The stores and the schedule that the makers' compose project sets up."""

import os

from celery.schedules import crontab
from flask_caching.backends.filesystemcache import FileSystemCache

_REDIS = "redis://{REDIS_HOST}:{REDIS_PORT}".format_map(os.environ)
SQLALCHEMY_DATABASE_URI = (
    "postgresql://{DATABASE_USER}:{DATABASE_PASSWORD}@{DATABASE_HOST}:{DATABASE_PORT}/{DATABASE_DB}"
).format_map(os.environ)
RESULTS_BACKEND = FileSystemCache("/app/superset_home/sqllab")
CACHE_CONFIG = DATA_CACHE_CONFIG = {"CACHE_TYPE": "RedisCache", "CACHE_REDIS_URL": f"{_REDIS}/1"}
FEATURE_FLAGS = {"ALERT_REPORTS": True}
CELERY_CONFIG = {
    "broker_url": f"{_REDIS}/0",
    "result_backend": f"{_REDIS}/1",
    "imports": ("superset.sql_lab", "superset.tasks.scheduler"),
    "worker_prefetch_multiplier": 1,
    "beat_schedule": {"reports.scheduler": {"task": "reports.scheduler", "schedule": crontab()}},
}
