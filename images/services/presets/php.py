"""The preset `[php]`."""

from collections.abc import Iterator, Mapping
from typing import Final

from exec_wrapper.adapters.description import Barrier, Process
from images.services.presets.nginx import (
    BARRIER_SOCKET,
    HTTP_SOCKET,
    SOCKETS,
    WORKER_SOCKET,
    denials,
    nginx_configuration,
    nginx_process,
    quoted,
)
from images.services.presets.tier import PING, WebTier, setting_text
from images.services.schema import SERVICE_USER, Php, ServiceDescription, Setting

PHP_SESSIONS: Final = "/var/lib/php/sessions"
_PHP_VERSIONS: Final = {"bookworm": "8.2", "trixie": "8.4"}
_HIDDEN_FILES: Final = r"/\.(?!well-known/)"

_FASTCGI: Final = f"""\
fastcgi_pass unix:{WORKER_SOCKET};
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
    listen unix:{BARRIER_SOCKET};
    location / {{
      fastcgi_pass unix:{WORKER_SOCKET};
      fastcgi_param REQUEST_METHOD GET;
      fastcgi_param SCRIPT_NAME {PING};
      fastcgi_param SCRIPT_FILENAME {PING};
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
listen = {WORKER_SOCKET}
listen.owner = {SERVICE_USER}
listen.group = {SERVICE_USER}
pm = static
pm.max_children = 1
ping.path = {PING}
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


def php_tier(service: ServiceDescription, php: Php) -> WebTier:
    """Return nginx with one php-fpm worker."""
    version = _PHP_VERSIONS[service.release]
    limits = dict.fromkeys(("post_max_size", "upload_max_filesize"), f"{service.body_mib_max}M")
    ini = "".join(f"{key} = {setting_text(value)}\n" for key, value in {**_PHP_INI, **limits, **php.ini}.items())
    worker = Process(
        name="php-fpm",
        command=[f"/usr/sbin/php-fpm{version}", "--force-stderr", "--fpm-config", "/etc/spare/php-fpm.conf"],
        directories=[SOCKETS],
        ready_address=f"unix:{WORKER_SOCKET}",
        replace_workers=True,
    )
    return WebTier(
        address=f"unix:{HTTP_SOCKET}",
        barrier=Barrier(f"unix:{BARRIER_SOCKET}", PING, accepts_when_idle=True),
        packages=("nginx-light", "php-fpm", "php-cli"),
        processes=(worker, nginx_process()),
        files={
            "/etc/spare/nginx.conf": nginx_configuration(service, _php_directives(php), _PHP_BARRIER_SERVER),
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
    yield from denials([_HIDDEN_FILES, *php.deny])
    for prefix, directory in php.static.items():
        yield f"location ^~ {prefix} {{ alias {directory}/; location ~ \\.php$ {{ return 403; }} }}"
    yield php.nginx
    yield r"location ~ \.php(/|$) {"
    yield "  if (!-f $document_root$fastcgi_script_name) { return 404; }"
    yield "  include /etc/spare/fastcgi.conf;"
    yield "}"
    if php.front_controller is not None:
        yield f"location / {{ try_files $uri $uri/ {quoted(php.front_controller + '$is_args$args')}; }}"
