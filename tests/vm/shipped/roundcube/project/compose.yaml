services:
  roundcubemail:
    image: $IMAGE
    container_name: roundcubemail
    volumes:
      - ./db/sqlite:/var/roundcube/db
    ports:
      - 9002:80
    environment:
      - ROUNDCUBEMAIL_DB_TYPE=sqlite
      - ROUNDCUBEMAIL_SKIN=elastic
      - ROUNDCUBEMAIL_DEFAULT_HOST=tls://mail.test
      - ROUNDCUBEMAIL_SMTP_SERVER=tls://mail.test
