#!/bin/sh
# Before the web server starts, create the session key and migrate the database. Then drop root's privileges.
set -e
if [ "$1" = gunicorn ]; then
  mkdir -p /data/invoices
  [ -f /data/session-key ] || head -c 32 /dev/urandom > /data/session-key
  chown -R shop:shop /data
  python3 migrate.py
fi
exec setpriv --reuid shop --regid shop --init-groups "$@"
