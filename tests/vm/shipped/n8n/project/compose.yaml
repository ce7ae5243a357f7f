services:
  n8n:
    image: $IMAGE
    restart: always
    ports:
      - "127.0.0.1:5678:5678"
    environment:
      - N8N_ENFORCE_SETTINGS_FILE_PERMISSIONS=true
      - N8N_PORT=5678
      - NODE_ENV=production
      - GENERIC_TIMEZONE=Europe/Berlin
      - TZ=Europe/Berlin
      # No telemetry, and no checks for updates.
      - N8N_DIAGNOSTICS_ENABLED=false
      - N8N_VERSION_NOTIFICATIONS_ENABLED=false
      - N8N_TEMPLATES_ENABLED=false
      - N8N_DYNAMIC_BANNERS_ENABLED=false
      - N8N_VERIFIED_PACKAGES_ENABLED=false
      - N8N_LICENSE_AUTO_RENEW_ENABLED=false
      - N8N_DISABLED_MODULES=mcp-registry
    volumes:
      - n8n_data:/home/node/.n8n
volumes:
  n8n_data:
