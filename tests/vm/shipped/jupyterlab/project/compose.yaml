services:
  jupyter:
    image: $IMAGE
    ports:
      - "8888:8888"
    environment:
      JUPYTER_TOKEN: only-for-this-test
    volumes:
      - home:/home/jovyan
volumes:
  home:
