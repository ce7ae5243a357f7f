# A small shop, as it would run under Docker Compose. Nothing in this directory is specific to SPARE.
x-shop: &shop
  image: ${SHOP_IMAGE:-localhost:5000/shop:1}
  restart: unless-stopped
  environment:
    DATABASE_URL: postgresql://shop:${DB_PASSWORD:-example-password}@db:5432/shop
    REDIS_URL: redis://cache:6379/0
  volumes:
    - data:/data
  depends_on: [db, cache]

services:
  web:
    <<: *shop
    ports:
      - "8080:8000"
    healthcheck:
      test: [CMD, python3, -c, "import urllib.request; urllib.request.urlopen('http://localhost:8000/')"]

  worker:
    <<: *shop
    command: rq worker --url redis://cache:6379/0 invoices

  db:
    image: postgres:15
    environment:
      - POSTGRES_USER=shop
      - POSTGRES_PASSWORD=${DB_PASSWORD:-example-password}
    volumes:
      - database:/var/lib/postgresql/data

  cache:
    image: redis:7

volumes:
  data:
  database:
