ARG BASE=python:3.15-slim
FROM ${BASE}
WORKDIR /app
COPY requirements.txt .
RUN python3 -m pip install --no-cache-dir --requirement requirements.txt && useradd --uid 2000 shop
COPY . .
VOLUME /data
EXPOSE 8000
ENTRYPOINT ["/app/entrypoint.sh"]
CMD ["gunicorn", "--bind", "0.0.0.0:8000", "--workers", "2", "shop:app"]
