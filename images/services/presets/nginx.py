"""nginx, as the presets configure it in front of one worker."""

import re
from collections.abc import Iterable, Iterator
from typing import Final

from exec_wrapper.adapters.description import Directory, Process
from images.services.schema import SERVICE_USER, Gunicorn, Rack, ServiceDescription

SOCKETS: Final = Directory("/run/spare-web", SERVICE_USER)
HTTP_SOCKET: Final = f"{SOCKETS.path}/http.sock"
BARRIER_SOCKET: Final = f"{SOCKETS.path}/barrier.sock"
WORKER_SOCKET: Final = f"{SOCKETS.path}/worker.sock"

_NGINX: Final = """\
daemon off;
user {user};
worker_processes 1;
pid {directory}/nginx.pid;
error_log stderr error;
events {{}}
http {{
  include /etc/nginx/mime.types;
  default_type application/octet-stream;
  access_log off;
  log_not_found off;
  server_tokens off;
  absolute_redirect off;
  # The boundary of a reply with several ranges is a counter of the process.
  max_ranges 1;
  client_max_body_size {body_mib}m;
  large_client_header_buffers 8 16k;
  # The adapter enforces the request timeout.
  fastcgi_read_timeout 1d;
  proxy_read_timeout 1d;
  fastcgi_buffer_size 64k;
  fastcgi_buffers 16 64k;
  proxy_buffer_size 64k;
  proxy_buffers 16 64k;
  # The cell replaces whatever a client sends in X-Forwarded-For and X-Forwarded-Proto.
  set_real_ip_from unix:;
  real_ip_header X-Forwarded-For;
  # An unknown client must not pass rules that admit only localhost.
  map $remote_addr $client_address {{ "unix:" 0.0.0.0; default $remote_addr; }}
  map $http_x_forwarded_proto $client_scheme {{ https https; default http; }}
  map $client_scheme $client_https {{ https on; default ""; }}
  # Also sent as X-Forwarded-Port: some services ignore the port in Host once they see X-Forwarded-Proto.
  map $client_scheme$http_host $client_port {{ "~:([0-9]+)$" $1; default $default_port; }}
  map $client_scheme $default_port {{ https 443; default 80; }}
  server {{
    listen unix:{socket};
{server}
  }}
{more}}}
"""


def proxy_directives(preset: Gunicorn | Rack) -> Iterator[str]:
    """Yield the directives for a worker that speaks HTTP, except for the `location` that passes requests to it."""
    yield from denials(preset.deny)
    for prefix, directory in preset.static.items():
        yield f"location ^~ {prefix} {{ alias {directory}/; }}"
    yield "proxy_set_header Host $http_host;"
    yield "proxy_set_header X-Forwarded-For $client_address;"
    yield "proxy_set_header X-Forwarded-Proto $client_scheme;"
    yield "proxy_set_header X-Forwarded-Port $client_port;"
    yield "proxy_redirect off;"
    yield preset.nginx


def denials(patterns: list[str]) -> Iterator[str]:
    """Yield directives that refuse the paths that match."""
    # Not a `location`: a prefix location of `static` would take precedence over it.
    for pattern in patterns:
        yield f"if ($uri ~ {quoted(pattern)}) {{ return 403; }}"


def quoted(text: str) -> str:
    """Return text as one argument of a directive."""
    return '"' + re.sub(r'(["\\])', r"\\\1", text) + '"'


def nginx_configuration(service: ServiceDescription, directives: Iterable[str], more: str = "") -> str:
    """Return `nginx.conf`, with `directives` in its `server` block and `more` after that."""
    server = "\n".join(f"    {directive}" for directive in directives if directive)
    return _NGINX.format(
        user=SERVICE_USER,
        body_mib=service.body_mib_max,
        directory=SOCKETS.path,
        socket=HTTP_SOCKET,
        server=server,
        more=more,
    )


def nginx_process() -> Process:
    """Return the process."""
    return Process(
        name="nginx",
        command=["/usr/sbin/nginx", "-e", "stderr", "-c", "/etc/spare/nginx.conf"],
        directories=[SOCKETS],
        # nginx fails to start if a killed nginx has left its socket files behind.
        prepare_command=["rm", "-f", HTTP_SOCKET, BARRIER_SOCKET],
        ready_address=f"unix:{HTTP_SOCKET}",
    )
