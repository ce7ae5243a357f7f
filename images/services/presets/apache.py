"""The preset `[apache]`."""

from collections.abc import Iterator
from typing import Final

from exec_wrapper.adapters.description import Barrier, Directory, Process
from images.services.presets.tier import PING, WebTier
from images.services.schema import SERVICE_USER, Apache, ServiceDescription

_ADDRESS, _BARRIER_ADDRESS = "127.0.0.1:8000", "127.0.0.1:8001"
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
{{server_config}}

<VirtualHost {_BARRIER_ADDRESS}>
  Redirect 204 {PING}
</VirtualHost>

<VirtualHost {_ADDRESS}>
  # The cell replaces whatever a client sends in these headers. An unknown client must not pass as localhost.
  RequestHeader setifempty X-Forwarded-For 0.0.0.0 early
  RemoteIPHeader X-Forwarded-For
  SetEnvIf X-Forwarded-Proto "^https$" HTTPS=on
  DocumentRoot {{root}}
  <Files ".ht*">
    Require all denied
  </Files>
{{directives}}
</VirtualHost>
"""


def apache_tier(service: ServiceDescription, apache: Apache) -> WebTier:
    """Return Apache with one worker."""
    modules = dict.fromkeys((*_MODULES, *apache.modules))
    configuration = _CONFIGURATION.format(
        modules="\n".join(f"LoadModule {name}_module /usr/lib/apache2/modules/mod_{name}.so" for name in modules),
        body_bytes=service.body_mib_max << 20,
        server_config=apache.server_config,
        root=apache.root or _EMPTY_ROOT,
        directives="\n".join(_directives(service, apache)),
    )
    process = Process(
        name="apache",
        command=["/usr/sbin/apache2", "-f", "/etc/spare/apache.conf", "-DFOREGROUND"],
        user=SERVICE_USER,
        directories=[_RUN],
        prepare_command=["rm", "-f", f"{_RUN.path}/apache.pid"],
        ready_address=f"tcp:{_ADDRESS}",
        restart_on_rewind=apache.restart_on_rewind,
    )
    return WebTier(
        address=f"tcp:{_ADDRESS}",
        barrier=Barrier(f"tcp:{_BARRIER_ADDRESS}", PING),
        packages=("apache2-bin", "media-types"),
        processes=(process,),
        files={"/etc/spare/apache.conf": configuration, f"{_EMPTY_ROOT}/.htaccess": ""},
    )


def _directives(service: ServiceDescription, apache: Apache) -> Iterator[str]:
    # Apache passes no other variables to a CGI program. The shim adds its own.
    hooks = ("PYTHONHASHSEED", "PYTHONPATH", "PERL_HASH_SEED", "PERL_PERTURB_KEYS", "RUBYOPT", "NODE_OPTIONS")
    yield "  PassEnv " + " ".join(("LANG", "SITE_URL", "PYTHONDONTWRITEBYTECODE", *hooks, *service.environment))
    yield apache.config
    for prefix, program in apache.cgi.items():
        yield f"  ScriptAlias {prefix} {program}{'/' if prefix.endswith('/') else ''}"
