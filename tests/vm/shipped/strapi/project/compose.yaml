services:
  strapi:
    image: $IMAGE
    restart: unless-stopped
    environment:
      DATABASE_CLIENT: postgres
      DATABASE_HOST: strapiDB
      DATABASE_PORT: 5432
      DATABASE_NAME: strapi
      DATABASE_USERNAME: strapi
      DATABASE_PASSWORD: only-for-this-test
      APP_KEYS: first-key-of-this-test,second-key-of-this-test
      JWT_SECRET: users-secret-of-this-test
      ADMIN_JWT_SECRET: admins-secret-of-this-test
      API_TOKEN_SALT: api-salt-of-this-test
      TRANSFER_TOKEN_SALT: transfer-salt-of-this-test
      ENCRYPTION_KEY: encryption-key-of-this-test
      STRAPI_TELEMETRY_DISABLED: "true"
    volumes:
      - uploads:/opt/app/public/uploads
    ports:
      - "1337:1337"
    depends_on:
      - strapiDB
  strapiDB:
    image: postgres:16-alpine
    restart: unless-stopped
    environment:
      POSTGRES_USER: strapi
      POSTGRES_PASSWORD: only-for-this-test
      POSTGRES_DB: strapi
    volumes:
      - strapi-data:/var/lib/postgresql/data/
volumes:
  strapi-data:
  uploads:
