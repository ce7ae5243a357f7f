ARG BASE=debian:bookworm-slim
FROM ${BASE}
RUN apt-get update \
    && apt-get install --yes --no-install-recommends gunicorn python3-flask python3-psycopg2 python3-rq wget \
    && rm -r /var/lib/apt/lists/* \
    && useradd --uid 2000 shop
WORKDIR /app
COPY . .
VOLUME /data
EXPOSE 8000
ENTRYPOINT ["/app/entrypoint.sh"]
CMD ["gunicorn", "--bind", "0.0.0.0:8000", "--workers", "2", "shop:app"]
