"""Applies the files in migrations/ that the database has not seen yet."""

import os
from pathlib import Path

import psycopg2

with psycopg2.connect(os.environ["DATABASE_URL"]) as connection, connection.cursor() as cursor:
    cursor.execute("CREATE TABLE IF NOT EXISTS migrations (name text PRIMARY KEY)")
    for path in sorted(Path("migrations").glob("*.sql")):
        cursor.execute("INSERT INTO migrations VALUES (%s) ON CONFLICT DO NOTHING", [path.name])
        if cursor.rowcount:
            cursor.execute(path.read_text())
