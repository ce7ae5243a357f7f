x-superset: &superset
  image: $IMAGE
  env_file: docker/variables
  user: root
  volumes:
    - ./docker:/app/docker
    - superset_home:/app/superset_home
x-after-init: &after-init
  superset-init:
    condition: service_completed_successfully

services:
  redis:
    image: redis:7
    restart: unless-stopped
    volumes:
      - redis:/data
  db:
    image: postgres:17
    env_file: docker/variables
    restart: unless-stopped
    volumes:
      - db_home:/var/lib/postgresql/data
  superset:
    <<: *superset
    command: ["/app/docker/docker-bootstrap.sh", "app-gunicorn"]
    restart: unless-stopped
    ports:
      - 8088:8088
    depends_on: *after-init
  superset-init:
    <<: *superset
    command: ["/app/docker/docker-init.sh"]
    depends_on: [db, redis]
    healthcheck:
      disable: true
  superset-worker:
    <<: *superset
    command: ["/app/docker/docker-bootstrap.sh", "worker"]
    restart: unless-stopped
    depends_on: *after-init
    healthcheck:
      test: ["CMD-SHELL", "celery -A superset.tasks.celery_app:app inspect ping -d celery@$$HOSTNAME"]
  superset-worker-beat:
    <<: *superset
    command: ["/app/docker/docker-bootstrap.sh", "beat"]
    restart: unless-stopped
    depends_on: *after-init
    healthcheck:
      disable: true

volumes:
  superset_home:
  db_home:
  redis:
