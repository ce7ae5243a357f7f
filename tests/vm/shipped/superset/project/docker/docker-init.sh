#!/bin/bash -e
superset db upgrade
superset fab create-admin --username admin --email admin@example.org --password "$ADMIN_PASSWORD" \
  --firstname Superset --lastname Admin
superset init
