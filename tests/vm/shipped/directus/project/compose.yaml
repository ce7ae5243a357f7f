services:
  directus:
    image: $IMAGE
    ports:
      - 8055:8055
    volumes:
      - ./database:/directus/database
      - ./uploads:/directus/uploads
      - ./extensions:/directus/extensions
    environment:
      SECRET: the-secret-of-this-test-which-is-long-enough
      ADMIN_EMAIL: owner@example.org
      ADMIN_PASSWORD: Correct-horse-7
      DB_CLIENT: sqlite3
      DB_FILENAME: /directus/database/data.db
      WEBSOCKETS_ENABLED: "true"
      TELEMETRY: "false"  # Without a licence it still reports, but no rule lets that call out.
      PROJECT_OWNER_ENABLED: "false"
