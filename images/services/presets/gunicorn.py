"""The preset `[gunicorn]`."""

from typing import Final

from exec_wrapper.adapters.description import Barrier, Process
from images.services.presets.nginx import (
    HTTP_SOCKET,
    SOCKETS,
    WORKER_SOCKET,
    nginx_configuration,
    nginx_process,
    proxy_directives,
)
from images.services.presets.tier import WebTier
from images.services.schema import SERVICE_USER, Gunicorn, ServiceDescription

_GUNICORN: Final = f'''\
bind = "unix:{WORKER_SOCKET}"
workers = 1
worker_class = "sync"
timeout = 0
preload_app = True
worker_tmp_dir = "/dev/shm"
loglevel = "warning"
limit_request_line = 0
secure_scheme_headers = {{"X-FORWARDED-PROTO": "https"}}


def post_worker_init(worker):
    """Give the application the client's address: on a Unix socket gunicorn leaves REMOTE_ADDR empty."""
    application = worker.wsgi

    def with_client_address(environ, start_response):
        environ["REMOTE_ADDR"] = environ.get("HTTP_X_FORWARDED_FOR", "0.0.0.0")
        return application(environ, start_response)

    worker.wsgi = with_client_address
'''


def gunicorn_tier(service: ServiceDescription, gunicorn: Gunicorn) -> WebTier:
    """Return nginx with one synchronous gunicorn worker."""
    directives = [*proxy_directives(gunicorn), f"location / {{ proxy_pass http://unix:{WORKER_SOCKET}; }}"]
    worker = Process(
        name="gunicorn",
        command=["/usr/bin/gunicorn", "--config", "/etc/spare/gunicorn.conf.py", gunicorn.app],
        user=SERVICE_USER,
        working_directory=gunicorn.directory,
        directories=[SOCKETS],
        ready_address=f"unix:{WORKER_SOCKET}",
        restart_on_rewind=gunicorn.restart_on_rewind,
    )
    return WebTier(
        address=f"unix:{HTTP_SOCKET}",
        barrier=Barrier(f"unix:{WORKER_SOCKET}", accepts_when_idle=True),
        packages=("nginx-light", "gunicorn"),
        processes=(worker, nginx_process()),
        files={
            "/etc/spare/nginx.conf": nginx_configuration(service, directives),
            "/etc/spare/gunicorn.conf.py": _GUNICORN,
        },
    )
