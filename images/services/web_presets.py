"""The web presets: nginx in front of one php-fpm or gunicorn worker, configured so that replicas reply identically.

The barrier depends on there being only one worker: it answers the probe only after it has finished the previous
request.
"""

import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Final

from exec_wrapper.adapters.description import Barrier, Directory, Process
from images.services.schema import SERVICE_USER, Gunicorn, Php, ServiceDescription, Setting

PHP_SESSIONS: Final = "/var/lib/php/sessions"
_PHP_VERSIONS: Final = {"bookworm": "8.2", "trixie": "8.4"}
_SOCKETS: Final = Directory("/run/spare-web", SERVICE_USER)
_HTTP_SOCKET: Final = f"{_SOCKETS.path}/http.sock"
_BARRIER_SOCKET: Final = f"{_SOCKETS.path}/barrier.sock"
_WORKER_SOCKET: Final = f"{_SOCKETS.path}/worker.sock"
_PING: Final = "/spare-ping"
_HIDDEN_FILES: Final = r"/\.(?!well-known/)"

_NGINX: Final = """\
daemon off;
user {user};
worker_processes 1;
pid /run/nginx.pid;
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

_FASTCGI: Final = f"""\
fastcgi_pass unix:{_WORKER_SOCKET};
fastcgi_split_path_info ^(.+?\\.php)(/.*)$;
fastcgi_param GATEWAY_INTERFACE CGI/1.1;
fastcgi_param SERVER_SOFTWARE nginx;
fastcgi_param SERVER_PROTOCOL $server_protocol;
fastcgi_param SERVER_NAME $host;
fastcgi_param SERVER_ADDR 127.0.0.1;
fastcgi_param SERVER_PORT $client_port;
fastcgi_param REMOTE_ADDR $client_address;
fastcgi_param REMOTE_PORT 0;
fastcgi_param HTTPS $client_https if_not_empty;
fastcgi_param REQUEST_SCHEME $client_scheme;
fastcgi_param REQUEST_METHOD $request_method;
fastcgi_param REQUEST_URI $request_uri;
fastcgi_param QUERY_STRING $query_string;
fastcgi_param CONTENT_TYPE $content_type;
fastcgi_param CONTENT_LENGTH $content_length;
fastcgi_param DOCUMENT_ROOT $document_root;
fastcgi_param DOCUMENT_URI $document_uri;
fastcgi_param SCRIPT_NAME $fastcgi_script_name;
fastcgi_param SCRIPT_FILENAME $document_root$fastcgi_script_name;
fastcgi_param PATH_INFO $fastcgi_path_info if_not_empty;
fastcgi_param REDIRECT_STATUS 200;
fastcgi_param HTTP_X_FORWARDED_PORT $client_port;
fastcgi_param HTTP_PROXY "" if_not_empty;
"""

_PHP_BARRIER_SERVER: Final = f"""\
  server {{
    listen unix:{_BARRIER_SOCKET};
    location / {{
      fastcgi_pass unix:{_WORKER_SOCKET};
      fastcgi_param REQUEST_METHOD GET;
      fastcgi_param SCRIPT_NAME {_PING};
      fastcgi_param SCRIPT_FILENAME {_PING};
    }}
  }}
"""

_PHP_FPM: Final = f"""\
[global]
daemonize = no
error_log = /dev/null
log_level = warning
[service]
user = {SERVICE_USER}
group = {SERVICE_USER}
listen = {_WORKER_SOCKET}
listen.owner = {SERVICE_USER}
listen.group = {SERVICE_USER}
pm = static
pm.max_children = 1
ping.path = {_PING}
clear_env = no
catch_workers_output = yes
decorate_workers_output = no
"""

_PHP_INI: Final[Mapping[str, Setting]] = {
    "date.timezone": "UTC",
    "expose_php": False,
    "memory_limit": "256M",
    "upload_tmp_dir": "/var/tmp",  # noqa: S108 - in the guest, where /tmp is in memory
    # These two limits measure real time, which differs between replicas.
    "max_execution_time": 0,
    "max_input_time": -1,
    # A domain has no network, and every replica would send its own copy.
    "sendmail_path": '"cat > /dev/null"',
    "session.save_path": PHP_SESSIONS,
    # Always collect: a probability below 1 would use a generator that is seeded at process start.
    "session.gc_probability": 1,
    "session.gc_divisor": 1,
    # Updates change files without the worker's knowledge, so it must revalidate everything it caches about files.
    "opcache.validate_timestamps": True,
    "opcache.revalidate_freq": 0,
    "realpath_cache_size": 0,
    # State in memory is not replicated.
    "apc.enabled": False,
    "mysqli.allow_persistent": False,
    "pgsql.allow_persistent": False,
}

_GUNICORN: Final = f'''\
bind = "unix:{_WORKER_SOCKET}"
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


@dataclass(frozen=True, slots=True)
class WebTier:
    """The processes and configuration files that serve a service's HTTP requests."""

    address: str
    barrier: Barrier
    packages: tuple[str, ...] = ()
    processes: tuple[Process, ...] = ()
    files: Mapping[str, str] = field(default_factory=dict)
    """Content by path in the guest."""
    state: tuple[str, ...] = ()
    """State directories in addition to those of the description."""


def web_tier(service: ServiceDescription) -> WebTier:
    """Return the web tier of a checked description, which has one of `[php]`, `[gunicorn]` and `[http]`."""
    if service.php is not None:
        return _php_tier(service, service.php)
    if service.gunicorn is not None:
        return _gunicorn_tier(service, service.gunicorn)
    assert service.http is not None
    address = socket_address(service.http.socket)
    return WebTier(address, Barrier(address, service.http.barrier or ""))


def socket_address(socket: str) -> str:
    """Convert a socket in `service.toml` to the adapter's address format."""
    return f"unix:{socket}" if socket.startswith("/") else f"tcp:{socket}"


def setting_text(value: Setting) -> str:
    """Return the value of a setting as PHP, MariaDB and PostgreSQL read it."""
    if isinstance(value, bool):
        return "on" if value else "off"
    return str(value)


def _php_tier(service: ServiceDescription, php: Php) -> WebTier:
    version = _PHP_VERSIONS[service.release]
    limits = dict.fromkeys(("post_max_size", "upload_max_filesize"), f"{service.body_mib_max}M")
    ini = "".join(f"{key} = {setting_text(value)}\n" for key, value in {**_PHP_INI, **limits, **php.ini}.items())
    worker = Process(
        name="php-fpm",
        command=[f"/usr/sbin/php-fpm{version}", "--force-stderr", "--fpm-config", "/etc/spare/php-fpm.conf"],
        directories=[_SOCKETS],
        ready_address=f"unix:{_WORKER_SOCKET}",
        replace_workers=True,
    )
    return WebTier(
        address=f"unix:{_HTTP_SOCKET}",
        barrier=Barrier(f"unix:{_BARRIER_SOCKET}", _PING),
        packages=("nginx-light", "php-fpm", "php-cli"),
        processes=(worker, _nginx_process()),
        files={
            "/etc/spare/nginx.conf": _nginx_configuration(service, _php_directives(php), _PHP_BARRIER_SERVER),
            "/etc/spare/fastcgi.conf": _FASTCGI,
            "/etc/spare/php-fpm.conf": _PHP_FPM,
            f"/etc/php/{version}/fpm/conf.d/90-spare.ini": ini,
            f"/etc/php/{version}/cli/conf.d/90-spare.ini": ini,
        },
        state=(PHP_SESSIONS,),
    )


def _php_directives(php: Php) -> Iterator[str]:
    yield f"root {php.root};"
    yield "index index.php index.html;"
    yield from _denials([_HIDDEN_FILES, *php.deny])
    for prefix, directory in php.static.items():
        yield f"location ^~ {prefix} {{ alias {directory}/; location ~ \\.php$ {{ return 403; }} }}"
    yield php.nginx
    yield r"location ~ \.php(/|$) {"
    yield "  if (!-f $document_root$fastcgi_script_name) { return 404; }"
    yield "  include /etc/spare/fastcgi.conf;"
    yield "}"
    if php.front_controller is not None:
        yield f"location / {{ try_files $uri $uri/ {_quoted(php.front_controller + '$is_args$args')}; }}"


def _gunicorn_tier(service: ServiceDescription, gunicorn: Gunicorn) -> WebTier:
    worker = Process(
        name="gunicorn",
        command=["/usr/bin/gunicorn", "--config", "/etc/spare/gunicorn.conf.py", gunicorn.app],
        user=SERVICE_USER,
        working_directory=gunicorn.directory,
        directories=[_SOCKETS],
        ready_address=f"unix:{_WORKER_SOCKET}",
        restart_on_rewind=gunicorn.restart_on_rewind,
    )
    return WebTier(
        address=f"unix:{_HTTP_SOCKET}",
        barrier=Barrier(f"unix:{_WORKER_SOCKET}"),
        packages=("nginx-light", "gunicorn"),
        processes=(worker, _nginx_process()),
        files={
            "/etc/spare/nginx.conf": _nginx_configuration(service, _gunicorn_directives(gunicorn), ""),
            "/etc/spare/gunicorn.conf.py": _GUNICORN,
        },
    )


def _gunicorn_directives(gunicorn: Gunicorn) -> Iterator[str]:
    yield from _denials(gunicorn.deny)
    for prefix, directory in gunicorn.static.items():
        yield f"location ^~ {prefix} {{ alias {directory}/; }}"
    yield "proxy_set_header Host $http_host;"
    yield "proxy_set_header X-Forwarded-For $client_address;"
    yield "proxy_set_header X-Forwarded-Proto $client_scheme;"
    yield "proxy_set_header X-Forwarded-Port $client_port;"
    yield "proxy_redirect off;"
    yield gunicorn.nginx
    yield f"location / {{ proxy_pass http://unix:{_WORKER_SOCKET}; }}"


def _denials(patterns: list[str]) -> Iterator[str]:
    # Not a `location`: a prefix location of `static` would take precedence over it.
    for pattern in patterns:
        yield f"if ($uri ~ {_quoted(pattern)}) {{ return 403; }}"


def _quoted(text: str) -> str:
    return '"' + re.sub(r'(["\\])', r"\\\1", text) + '"'


def _nginx_configuration(service: ServiceDescription, directives: Iterator[str], more: str) -> str:
    server = "\n".join(f"    {directive}" for directive in directives if directive)
    return _NGINX.format(
        user=SERVICE_USER, body_mib=service.body_mib_max, socket=_HTTP_SOCKET, server=server, more=more
    )


def _nginx_process() -> Process:
    return Process(
        name="nginx",
        command=["/usr/sbin/nginx", "-e", "stderr", "-c", "/etc/spare/nginx.conf"],
        directories=[_SOCKETS],
        # nginx fails to start if a killed nginx has left its socket files behind.
        prepare_command=["rm", "-f", _HTTP_SOCKET, _BARRIER_SOCKET],
        ready_address=f"unix:{_HTTP_SOCKET}",
    )
