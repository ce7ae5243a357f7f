services:
  node-red:
    image: $IMAGE
    environment:
      - TZ=Europe/Amsterdam
      - NODE_RED_DISABLE_TELEMETRY=true
    ports:
      - "1880:1880"
    networks:
      - node-red-net
    volumes:
      - node-red-data:/data
volumes:
  node-red-data:
networks:
  node-red-net:
