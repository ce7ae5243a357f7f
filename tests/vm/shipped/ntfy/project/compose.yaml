services:
  ntfy:
    image: $IMAGE
    container_name: ntfy
    command:
      - serve
    environment:
      TZ: UTC
      NTFY_BASE_URL: http://127.0.0.1
      NTFY_CACHE_FILE: /var/cache/ntfy/cache.db
      NTFY_ATTACHMENT_CACHE_DIR: /var/cache/ntfy/attachments
      NTFY_AUTH_FILE: /var/lib/ntfy/auth.db
      NTFY_AUTH_DEFAULT_ACCESS: deny-all
      NTFY_BEHIND_PROXY: "true"
      NTFY_ENABLE_LOGIN: "true"
      NTFY_ENABLE_SIGNUP: "true"
      NTFY_AUTH_ACCESS: "*:news:read-write"
      # The client writes without a pause.
      NTFY_VISITOR_REQUEST_LIMIT_BURST: 100000
    volumes:
      - ./cache:/var/cache/ntfy
      - ./lib:/var/lib/ntfy
    ports:
      - 80:80
    healthcheck:
      test: ["CMD-SHELL", "wget -q --tries=1 http://localhost:80/v1/health -O - | grep -q true || exit 1"]
      interval: 60s
    restart: unless-stopped
    init: true
