#!/bin/bash -e
# As in the makers' project, the shell stays as the parent of each program.
case $1 in
  app-gunicorn) /usr/bin/run-server.sh ;;
  worker) celery --app=superset.tasks.celery_app:app worker -O fair -l INFO --concurrency=2 ;;
  beat)
    rm -f /tmp/celerybeat.pid
    celery --app=superset.tasks.celery_app:app beat --pidfile /tmp/celerybeat.pid -l INFO \
      -s "$SUPERSET_HOME/celerybeat-schedule"
    ;;
esac
