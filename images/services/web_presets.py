"""The web presets of a description. Each runs one worker, and is configured so that replicas reply identically.

The *barrier* is a probe with which the adapter learns that the service has finished a request. It depends on there
being only one worker, which answers the probe only after it has finished that request. An event loop answers earlier,
so the adapter also waits until that is idle.
"""

import posixpath
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Final
from urllib.parse import quote

from exec_wrapper.protocol.description import Barrier, Directory, Process, Step
from exec_wrapper.protocol.image_interface import PHP_SESSIONS
from exec_wrapper.protocol.streams import STREAMS_MAX
from images.containers.guest_description import application
from images.java_agent.installation import JAVA_SESSIONS
from images.services import htaccess, java_preset
from images.services.databases import public_password
from images.services.schema import (
    SENDMAIL_PROGRAM,
    SERVICE_USER,
    Apache,
    Asgi,
    Gunicorn,
    Java,
    Node,
    Perl,
    Php,
    Rack,
    ServiceDescription,
    Setting,
)

NGINX_SECTIONS: Final = ("php", "gunicorn", "asgi", "rack", "psgi", "mojolicious")
WEB_SECTIONS: Final = (*NGINX_SECTIONS, "node", "java", "apache", "http", "container")


PING: Final = "/spare-ping"
"""The path of a barrier probe."""


@dataclass(frozen=True, slots=True)
class WebTier:
    """The processes and configuration files that serve a service's HTTP requests."""

    address: str
    barrier: Barrier | None
    packages: tuple[str, ...] = ()
    processes: tuple[Process, ...] = ()
    files: Mapping[str, str] = field(default_factory=dict)
    """Content by path in the guest."""
    state: tuple[str, ...] = ()
    """State directories in addition to those of the description."""
    environment: Mapping[str, str] = field(default_factory=dict)
    """Variables for steps, processes and commands, unless the description sets them."""
    dropped_headers: tuple[str, ...] = ()
    https_address: str = ""
    checks: tuple[Step, ...] = ()
    """Steps that follow those of the description."""
    has_one_worker: bool = False


def setting_text(value: Setting) -> str:
    """Return the value of a setting as PHP, MariaDB and PostgreSQL read it."""
    if isinstance(value, bool):
        return "on" if value else "off"
    return str(value)


def web_tier(service: ServiceDescription) -> WebTier:
    """Return the web tier of a checked description, which has one of the `WEB_SECTIONS` or serves a database."""
    if service.served_database is not None:
        return WebTier("", None)
    for name, make_tier in _NGINX_TIERS.items():
        if (preset := getattr(service, name)) is not None:
            return make_tier(service, preset)
    if service.node is not None:
        return node_tier(service.node)
    if service.java is not None:
        return java_tier(service, service.java)
    if service.apache is not None:
        return apache_tier(service, service.apache)
    if service.container is not None:
        process = application(service.container)
        return WebTier(
            process.ready_address, Barrier(process.ready_address, service.container.barrier or ""), (), (process,)
        )
    assert service.http is not None
    address = socket_address(service.http.socket)
    return WebTier(address, Barrier(address, service.http.barrier or ""))


def socket_address(socket: str) -> str:
    """Convert a socket in `service.toml` to the adapter's address format."""
    return f"unix:{socket}" if socket.startswith("/") else f"tcp:{socket}"


# -- nginx, in front of one worker ---------------------------------------------------------------------------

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
events {{ worker_connections {connections}; }}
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
_STREAMING: Final = "proxy_http_version 1.1; proxy_buffering off; "


def proxy_directives(preset: Gunicorn | Rack | Perl) -> Iterator[str]:
    """Yield the directives for a worker that speaks HTTP, except for the `location` that passes requests to it."""
    yield from denials(preset.deny)
    for prefix, directory in preset.static.items():
        yield f"location ^~ {prefix} {{ alias {directory}/; }}"
    yield "proxy_set_header Host $http_host;"
    yield "proxy_set_header X-Forwarded-For $client_address;"
    yield "proxy_set_header X-Forwarded-Proto $client_scheme;"
    yield "proxy_set_header X-Forwarded-Port $client_port;"
    yield "proxy_set_header Upgrade $http_upgrade;"
    yield "proxy_set_header Connection $http_connection;"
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
        connections=2 * STREAMS_MAX + 64 if service.is_kept else 512,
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
        is_stateless=True,
    )


# -- [php] ---------------------------------------------------------------------------------------------------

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
    {htaccess.SURVEY}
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
    "sendmail_path": f'"{SENDMAIL_PROGRAM} -t -i"',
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
        caches_only_files=True,
    )
    nginx = nginx_configuration(service, _php_directives(php), htaccess.IMPORT + _PHP_BARRIER_SERVER)
    return WebTier(
        address=f"unix:{HTTP_SOCKET}",
        barrier=Barrier(f"unix:{BARRIER_SOCKET}", PING, accepts_when_idle=True),
        has_one_worker=True,
        packages=("nginx-light", htaccess.PACKAGE, "php-fpm", "php-cli"),
        processes=(worker, nginx_process()),
        files={
            "/etc/spare/nginx.conf": f"load_module {htaccess.MODULE};\n{nginx}",
            **htaccess.files(php),
            "/etc/spare/fastcgi.conf": _FASTCGI,
            "/etc/spare/php-fpm.conf": _PHP_FPM,
            f"/etc/php/{version}/fpm/conf.d/90-spare.ini": ini,
            f"/etc/php/{version}/cli/conf.d/90-spare.ini": ini,
        },
        state=(PHP_SESSIONS,),
        checks=(Step("checking the .htaccess files", htaccess.survey_script(BARRIER_SOCKET)),),
    )


def _php_directives(php: Php) -> Iterator[str]:
    yield from htaccess.GUARD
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


# -- [gunicorn] ----------------------------------------------------------------------------------------------

_GUNICORN: Final = f'''\
bind = "unix:{WORKER_SOCKET}"
workers = 1
worker_class = "sync"
timeout = 0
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
    path = "/etc/spare/gunicorn.conf.py"
    tier = _behind_nginx(
        service,
        gunicorn,
        "gunicorn",
        "gunicorn",
        ["/usr/bin/gunicorn", "--config", path, gunicorn.app],
        has_one_worker=True,
    )
    barrier = Barrier(f"unix:{WORKER_SOCKET}", accepts_when_idle=True)
    return replace(tier, barrier=barrier, files={**tier.files, path: _GUNICORN})


# -- [rack] --------------------------------------------------------------------------------------------------

_UNICORN: Final = f"""\
listen "{WORKER_SOCKET}"
worker_processes 1
# The adapter enforces the request timeout.
timeout 86_400
logger Logger.new($stderr, level: :warn)

# The worker loads the application. If that fails, unicorn would start new workers for ever.
after_fork do |server, _worker|
  server.send(:build_app!)
rescue Exception => error
  warn error.full_message(order: :bottom)
  Process.kill(:TERM, Process.ppid)
  exit!(1)
end
"""


def rack_tier(service: ServiceDescription, rack: Rack) -> WebTier:
    """Return nginx with one unicorn worker."""
    worker = Process(
        name="unicorn",
        command=["/usr/bin/unicorn", "--no-default-middleware", "--config-file", "/etc/spare/unicorn.rb"],
        user=SERVICE_USER,
        working_directory=rack.directory,
        directories=[SOCKETS],
        ready_address=f"unix:{WORKER_SOCKET}",
        stop_signal="SIGQUIT",  # After SIGTERM, the worker exits without running the application's `at_exit`.
    )
    directives = [
        f"root {rack.directory.rstrip('/')}/public;",
        *proxy_directives(rack),
        "location / { try_files $uri @application; }",
        f"location @application {{ proxy_pass http://unix:{WORKER_SOCKET}; }}",
    ]
    return WebTier(
        address=f"unix:{HTTP_SOCKET}",
        barrier=Barrier(f"unix:{WORKER_SOCKET}"),
        has_one_worker=True,
        packages=("nginx-light", "unicorn"),
        processes=(worker, nginx_process()),
        files={"/etc/spare/nginx.conf": nginx_configuration(service, directives), "/etc/spare/unicorn.rb": _UNICORN},
        environment={"RACK_ENV": "production", "RAILS_ENV": "production", "RAILS_LOG_TO_STDOUT": "1"},
        dropped_headers=("X-Runtime",),  # It includes waits, of which a cold worker has more.
    )


# -- [asgi], [psgi] and [mojolicious] ------------------------------------------------------------------------

_PSGI: Final = """\
# Gives the application the client's address and scheme, which Starman does not know on a Unix socket.
my $application = eval { Plack::Util::load_psgi($ENV{SPARE_PSGI}) };
# Otherwise Starman would start new workers for ever.
unless ($application) { warn $@; kill TERM => getppid; exit 1 }
sub {
    my $request = shift;
    @$request{qw(REMOTE_ADDR psgi.url_scheme SERVER_PORT)} = @$request{map "HTTP_X_FORWARDED_$_", qw(FOR PROTO PORT)};
    $application->($request);
};
"""


def asgi_tier(service: ServiceDescription, asgi: Asgi) -> WebTier:
    """Return nginx with one uvicorn process. A uvicorn in `requirements` takes precedence over Debian's."""
    app = asgi.app if ":" in asgi.app else f"{asgi.app}:application"
    command = [
        *("/usr/bin/python3", "-m", "uvicorn", "--uds", WORKER_SOCKET, "--workers=1", "--log-level=warning"),
        "--forwarded-allow-ips=*",
        *(("--factory", app.removesuffix("()")) if app.endswith("()") else (app,)),
    ]
    return _behind_nginx(service, asgi, "uvicorn", "uvicorn", command)


def psgi_tier(service: ServiceDescription, perl: Perl) -> WebTier:
    """Return nginx with one Starman worker, which is not replaced after a number of requests."""
    path = "/etc/spare/application.psgi"
    command = ["/usr/bin/starman", "--listen", WORKER_SOCKET, "--workers=1", f"--max-requests={2**62}"]
    command += ["--disable-keepalive", "-Ilib", path]
    tier = _behind_nginx(service, perl, "starman", "starman", command, has_one_worker=True)
    environment = {"PLACK_ENV": "production", "SPARE_PSGI": posixpath.join(perl.directory, perl.script)}
    return replace(tier, files={**tier.files, path: _PSGI}, environment=environment)


def mojolicious_tier(service: ServiceDescription, perl: Perl) -> WebTier:
    """Return nginx with one process of Mojolicious's server. The adapter enforces the request timeout."""
    command = ["/usr/bin/perl", "--", perl.script, "daemon", "--listen", "http+unix://" + quote(WORKER_SOCKET, safe="")]
    tier = _behind_nginx(service, perl, "mojolicious", "libmojolicious-perl", [*command, "--inactivity-timeout=0"])
    limit = str((service.body_mib_max + 1) << 20)  # It includes the headers.
    environment = {"MOJO_MODE": "production", "MOJO_REVERSE_PROXY": "1", "MOJO_MAX_MESSAGE_SIZE": limit}
    return replace(tier, environment=environment)


def _behind_nginx(
    service: ServiceDescription,
    preset: Gunicorn | Perl,
    name: str,
    package: str,
    command: list[str],
    has_one_worker: bool = False,
) -> WebTier:
    own = "" if has_one_worker or not service.is_kept else _STREAMING
    directives = [*proxy_directives(preset), f"location / {{ {own}proxy_pass http://unix:{WORKER_SOCKET}; }}"]
    worker = Process(
        name=name,
        command=command,
        user=SERVICE_USER,
        working_directory=preset.directory,
        directories=[SOCKETS],
        ready_address=f"unix:{WORKER_SOCKET}",
    )
    return WebTier(
        address=f"unix:{HTTP_SOCKET}",
        barrier=Barrier(f"unix:{WORKER_SOCKET}"),
        has_one_worker=has_one_worker,
        packages=("nginx-light", package),
        processes=(worker, nginx_process()),
        files={"/etc/spare/nginx.conf": nginx_configuration(service, directives)},
    )


_NGINX_TIERS: Final[Mapping[str, Callable[[ServiceDescription, Any], WebTier]]] = {
    "php": php_tier,
    "gunicorn": gunicorn_tier,
    "asgi": asgi_tier,
    "rack": rack_tier,
    "psgi": psgi_tier,
    "mojolicious": mojolicious_tier,
}


# -- [node] --------------------------------------------------------------------------------------------------


def node_tier(node: Node) -> WebTier:
    """Return one Node.js process, which the adapter reaches directly."""
    address = f"tcp:127.0.0.1:{node.port}"
    process = Process(
        name="node",
        command=["/usr/bin/node", "--", node.script, *node.arguments],
        user=SERVICE_USER,
        working_directory=node.directory,
        ready_address=address,
    )
    environment = {"NODE_ENV": "production", "PORT": str(node.port), "NO_UPDATE_NOTIFIER": "1"}
    return WebTier(address, Barrier(address), ("nodejs",), (process,), environment=environment)


# -- [java] --------------------------------------------------------------------------------------------------


def java_tier(service: ServiceDescription, java: Java) -> WebTier:
    """Return one JVM, which the adapter reaches directly. It has many threads, whose tasks the agent counts."""
    process = java_preset.process(java, service.memory_mib)
    return WebTier(
        address=process.ready_address,
        barrier=Barrier(process.ready_address),
        packages=java_preset.packages(java),
        processes=(process,),
        files=java_preset.files(java, service.url),
        state=(JAVA_SESSIONS,),
        environment=dict.fromkeys(("PORT", "SERVER_PORT"), str(java.port)),
    )


# -- [apache] ------------------------------------------------------------------------------------------------

_ADDRESS, _BARRIER_ADDRESS = "127.0.0.1:8000", "127.0.0.1:8001"
_HTTPS_ADDRESS: Final = "127.0.0.2:8000"
"""Apache takes the scheme of its own URLs from the virtual host, and no header can change it."""
_RUN: Final = Directory("/run/spare-apache", SERVICE_USER)
_EMPTY_ROOT: Final = "/etc/spare/empty"
_MODULES: Final = (
    *("mpm_prefork", "authz_core", "authz_host", "authz_user", "authn_core", "authn_file", "auth_basic"),
    *("alias", "cgi", "dir", "env", "headers", "mime", "remoteip", "rewrite", "setenvif"),
)

_CONFIGURATION: Final = f"""\
{{modules}}
ServerRoot /etc/spare
ServerName localhost
ServerTokens Prod
Listen {_ADDRESS}
Listen {_HTTPS_ADDRESS}
Listen {_BARRIER_ADDRESS}
DefaultRuntimeDir {_RUN.path}
PidFile {_RUN.path}/apache.pid
# The console cannot be opened again by its name.
ErrorLog "|/bin/cat"
StartServers 1
MinSpareServers 1
MaxSpareServers 2
ServerLimit 1
MaxRequestWorkers 1
MaxConnectionsPerChild 0
LogLevel warn mpm_prefork:crit
KeepAlive Off
# The adapter enforces the request timeout.
Timeout 86400
LimitRequestBody {{body_bytes}}
TypesConfig /etc/mime.types
DirectoryIndex index.html
# The boundary of a reply with several ranges is chosen when Apache starts.
MaxRanges 1
{htaccess.APACHE_GUARD}
{{server_config}}

<VirtualHost {_BARRIER_ADDRESS}>
  Redirect 204 {PING}
</VirtualHost>

{{sites}}"""

_SITE: Final = """\
<VirtualHost {address}>
  # Without a port in the Host header, Apache's own URLs get this one.
  ServerName {server}
  # The cell replaces whatever a client sends in these headers. An unknown client must not pass as localhost.
  RequestHeader setifempty X-Forwarded-For 0.0.0.0 early
  RemoteIPHeader X-Forwarded-For
  SetEnvIf X-Forwarded-Proto "^https$" HTTPS=on
  DocumentRoot {root}
  <Files ".ht*">
    Require all denied
  </Files>
{directives}
</VirtualHost>
"""


def apache_tier(service: ServiceDescription, apache: Apache) -> WebTier:
    """Return Apache with one worker."""
    modules = dict.fromkeys((*_MODULES, *apache.modules))
    servers = {_ADDRESS: "http://localhost:80", _HTTPS_ADDRESS: "https://localhost:443"}
    site = {"root": apache.root or _EMPTY_ROOT, "directives": "\n".join(_directives(service, apache))}
    configuration = _CONFIGURATION.format(
        modules="\n".join(f"LoadModule {name}_module /usr/lib/apache2/modules/mod_{name}.so" for name in modules),
        body_bytes=service.body_mib_max << 20,
        server_config=htaccess.apache_directives(apache.server_config),
        sites="".join(_SITE.format(address=address, server=server, **site) for address, server in servers.items()),
    )
    process = Process(
        name="apache",
        command=["/usr/sbin/apache2", "-f", "/etc/spare/apache.conf", "-DFOREGROUND"],
        user=SERVICE_USER,
        directories=[_RUN],
        prepare_command=["rm", "-f", f"{_RUN.path}/apache.pid"],
        ready_address=f"tcp:{_ADDRESS}",
    )
    return WebTier(
        address=f"tcp:{_ADDRESS}",
        barrier=Barrier(f"tcp:{_BARRIER_ADDRESS}", PING),
        has_one_worker=True,
        packages=("apache2-bin", "media-types"),
        processes=(process,),
        files={"/etc/spare/apache.conf": configuration, f"{_EMPTY_ROOT}/.htaccess": ""},
        https_address=f"tcp:{_HTTPS_ADDRESS}",
        checks=(Step("checking the .htaccess files", script),) if (script := htaccess.apache_script(apache)) else (),
    )


def _directives(service: ServiceDescription, apache: Apache) -> Iterator[str]:
    # Apache passes no other variables to a CGI program. The shim adds its own.
    hooks = (
        "PYTHONHASHSEED",
        "PYTHONPATH",
        "PERL_HASH_SEED",
        "PERL_PERTURB_KEYS",
        "PERL5OPT",
        "RUBYOPT",
        "NODE_OPTIONS",
        "UV_THREADPOOL_SIZE",
        *("GODEBUG", "NPY_DISABLE_CPU_FEATURES", "OPENBLAS_CORETYPE"),
        *("MKL_CBWR", "ATEN_CPU_CAPABILITY", "ONEDNN_MAX_CPU_ISA"),
    )
    own = (*service.environment, *(() if service.redis is None else ("REDIS_URL",)))
    own += ("PGPASSWORD",) if public_password(service.postgresql, has_container=False) else ()
    yield "  PassEnv " + " ".join(("LANG", "SITE_URL", "PYTHONDONTWRITEBYTECODE", *hooks, *own))
    yield htaccess.apache_directives(apache.config)
    for prefix, program in apache.cgi.items():
        yield f"  ScriptAlias {prefix} {program}{'/' if prefix.endswith('/') else ''}"
