"""The format of `service.toml`. docs/reference/service-description.md documents every key.

Field names are the keys of the file. Rules that involve several keys are in
`replica_manager.services.description_check`.
"""

import fnmatch
import re
from pathlib import Path
from typing import Annotated, Final, Literal

from msgspec import Meta, Struct, field

DESCRIPTION_FILE: Final = "service.toml"
SENDMAIL_PROGRAM: Final = "/usr/local/lib/spare-sendmail"
"""Puts a mail into the outbox, even in an image that has another `sendmail`."""
SERVICE_USER: Final = "www-data"
"""Runs the service's code and owns its state directories."""
SECRETS_DIRECTORY: Final = "/etc/spare/secrets"
"""In the guest: one file for each secret, without a newline, readable by root and `SERVICE_USER`."""
OWNER_PASSWORD: Final = "password"  # noqa: S105 - the name of a secret
FRONT_KEY: Final = "front_key"
"""The secrets that `serve = true` needs: the owner's first password, and the key that signs the proxy's requests."""
_PHP_FALSE: Final = ("", "0", "false", "off", "no", "none")
_APACHE_LOADS: Final = re.compile(r"(?im)^\s*(?:LoadModule|Include|IncludeOptional)\s|^\s*RewriteMap\s.*prg:")
_FORGETFUL_MODULE: Final = re.compile(
    r"access_compat|actions|alias|allowmethods|asis|auth_(?:basic|form)|authn_(?:anon|core|dbm|file)|autoindex|brotli"
    r"|authz_(?:core|dbm|groupfile|host|owner|svn|user)|cgi|dav(?:_fs|_lock|_svn)?|deflate|dir|env|expires|filter"
    r"|headers|include|mime(?:_magic)?|mpm_prefork|negotiation|remoteip|request|rewrite|sed|session(?:_cookie|_crypto)?"
    r"|setenvif|speling|substitute|userdir|vhost_alias"
)


def _text(pattern: str, description: str) -> Meta:
    return Meta(pattern=rf"\A(?:{pattern})\Z", description=description)


# Paths are written into nginx and php-fpm configuration, so they must not contain spaces, quotes or `$`.
_SEGMENT: Final = r"(?!\.\.?(?:/|\Z))[A-Za-z0-9_.@+~-]+"
ImageName = Annotated[str, _text(r"[a-z0-9][a-z0-9-]{0,39}", "at most 40 lower-case letters, digits and hyphens")]
Identifier = Annotated[str, _text(r"[a-z][a-z0-9_]{0,31}", "at most 32 lower-case letters, digits and underscores")]
PackageName = Annotated[str, _text(r"[a-z0-9][a-z0-9+.-]+", "the form of a Debian package name")]
GuestPath = Annotated[str, _text(rf"(?:/{_SEGMENT})+", "the form /var/lib/site, without blanks or a final slash")]
PathPattern = Annotated[
    str,
    _text(
        r"(?!.*\*\*)(?:/(?!\.\.?(?:/|\Z))[A-Za-z0-9_.@+~*-]+)+",
        "the form /data/log or /data/*.log, without blanks, ** or a final slash",
    ),
]
GuestDirectory = Annotated[str, _text(rf"/|(?:/{_SEGMENT})+", "the form /srv/site, without blanks or a final slash")]
ProcessName = Annotated[str, _text(r"[a-z][a-z0-9_-]{0,31}", "at most 32 lower-case letters, digits, _ and -")]
HeaderName = Annotated[str, _text(r"[A-Za-z][A-Za-z0-9_-]*", "the form of a header name")]
UrlPrefix = Annotated[str, _text(rf"(?:/{_SEGMENT})*/", "the form /static/")]
Target = Annotated[str, _text(r"/[!-~]*", "the form /path?query, without blanks")]
PathPrefix = Annotated[
    str, _text(r"(?:[A-Z]{1,32} )?/[!-~]{0,199}", "the form /path or METHOD /path, at most 200 characters")
]
SiteUrl = Annotated[str, _text(r"https?://(?:[A-Za-z0-9.-]+|\[[0-9a-fA-F:]+\])(?::\d{1,5})?", "the form https://HOST")]
Socket = Annotated[str, _text(rf"(?:/{_SEGMENT})+|127\.0\.0\.1:\d{{1,5}}", "the form /run/a.sock or 127.0.0.1:PORT")]
VariableName = Annotated[str, _text(r"[A-Za-z_][A-Za-z0-9_.-]*", "the form of a variable name")]
Mode = Annotated[str, _text(r"0[0-7]{3}", "four octal digits, such as 0644")]
Line = Annotated[str, _text(r"[^\0\r\n]+", "one line")]
Setting = Line | int | bool
DatabaseSetting = Annotated[str, _text(r"[^\0\r\n]*", "one line")] | int | bool
"""It may be empty, as `sql_mode` often is."""
SettingName = Annotated[str, _text(r"[A-Za-z_][A-Za-z0-9_.-]*", "the form of a setting's name")]
Script = Annotated[str, _text(r"\s*[^\0\s][^\0]*", "shell commands")]
_HOST: Final = r"[A-Za-z0-9](?:[A-Za-z0-9.-]{0,251}[A-Za-z0-9])?"
_PORT: Final = r"[1-9][0-9]{0,4}"
HostAndPort = Annotated[str, _text(rf"(?:{_HOST}|\[[0-9a-fA-F:]+\]):{_PORT}", "the form HOST:PORT")]
OutsideUrl = Annotated[
    str,
    _text(
        rf"\*|https?://{_HOST}(?::{_PORT})?(?:/[A-Za-z0-9._~!$&'()+,;=:@%/-]{{0,1000}})?",
        "the form https://HOST/PATH, without a user, a query or a wildcard, or just * for any public host",
    ),
]
Sender = Annotated[str, _text(rf"[A-Za-z0-9.!#$%&'+/=?^_`{{|}}~-]{{0,64}}@{_HOST}", "the form NAME@DOMAIN or @DOMAIN")]
Method = Literal["GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS"]
CallKind = Literal["deferred", "lookup", "effect"]
SecretName = Annotated[
    str, _text(r"[a-z][a-z0-9_]{0,31}", "the form api_key: not the secret itself, but its file in secrets/gateway/")
]
PerMinute = Annotated[int, Meta(ge=1, le=1_000_000)]
Port = Annotated[int, Meta(ge=1, le=65535)]
GRACE_S_MAX = 60
"""It passes at once, so a daemon's clock may get this far ahead."""
Grace = Annotated[int, Meta(ge=1, le=GRACE_S_MAX)]
HostName = Annotated[str, _text(r"[A-Za-z0-9_][A-Za-z0-9_.-]{0,252}", "the form of a host name")]
SqlName = Annotated[str, _text(r"[A-Za-z_][A-Za-z0-9_-]{0,31}", "at most 32 letters, digits, _ and -")]
_ACCOUNT: Final = r"[A-Za-z0-9_][A-Za-z0-9_.-]{0,31}"
Account = Annotated[str, _text(rf"{_ACCOUNT}(?::{_ACCOUNT})?", "the form of a user name, UID or UID:GID")]
Argument = Annotated[str, _text(r"[^\0]*", "any characters but NUL")]


class Php(Struct, frozen=True):
    """Preset: nginx in front of one php-fpm worker."""

    root: GuestPath
    """The document root."""
    front_controller: Target | None = None
    """The script that handles paths that match no file, such as `/index.php`. If None, those paths return 404."""
    deny: list[Line] = []
    """Regular expressions; nginx returns 403 for a path that matches one."""
    static: dict[UrlPrefix, GuestPath] = {}
    """Directories outside the root, by URL prefix. Scripts in them are not executed."""
    ini: dict[SettingName, Setting] = {}
    """Settings of `php.ini`."""
    nginx: str = ""
    """Additional directives for nginx's `server` block."""

    @property
    def remembers_nothing(self) -> bool:
        """Whether all that a script has in memory ends with its request."""
        return str(self.ini.get("apc.enabled", "")).strip("\"'").lower() in _PHP_FALSE


class Gunicorn(Struct, frozen=True):
    """Preset: nginx in front of one synchronous gunicorn worker."""

    app: Annotated[str, _text(r"[A-Za-z_][\w.]*(?::[A-Za-z_]\w*(?:\(\))?)?", "the form MODULE or MODULE:NAME")]
    """The WSGI application."""
    directory: GuestDirectory
    """The working directory, from which `app` is imported."""
    deny: list[Line] = []
    static: dict[UrlPrefix, GuestPath] = {}
    nginx: str = ""


class Asgi(Gunicorn, frozen=True):
    """Preset: nginx in front of one uvicorn process. `app` is the ASGI application."""


class Perl(Struct, frozen=True):
    """Presets: nginx in front of one Starman worker for PSGI, or of Mojolicious's own server."""

    script: Line
    """The application's file, relative to `directory`."""
    directory: GuestDirectory
    deny: list[Line] = []
    static: dict[UrlPrefix, GuestPath] = {}
    nginx: str = ""


class Rack(Struct, frozen=True):
    """Preset: nginx in front of one unicorn worker, for Rails and other Rack applications."""

    directory: GuestDirectory
    """The working directory, which has `config.ru`. nginx serves the files in its `public`."""
    deny: list[Line] = []
    static: dict[UrlPrefix, GuestPath] = {}
    nginx: str = ""


class Node(Struct, frozen=True):
    """Preset: one Node.js process, which listens on `$PORT`."""

    script: Line
    """The main file, relative to `directory`."""
    directory: GuestDirectory
    arguments: list[Line] = []
    port: Annotated[int, Meta(ge=1024, le=65535)] = 3000
    lock: Line | None = None
    """A `package-lock.json` next to the description. Its packages are installed in `directory`."""


class Java(Struct, frozen=True):
    """Preset: one JVM, with an application on Tomcat or an executable jar."""

    war: GuestPath | None = None
    """A WAR file, or a directory with its content."""
    jar: GuestPath | None = None
    """Instead of `war`: a program that listens on `$PORT`."""
    arguments: list[Line] = []
    options: list[Line] = []
    """Options of the JVM."""
    context_path: Annotated[str, _text(rf"/|(?:/{_SEGMENT})+", "the form /shop, without a final slash")] = "/"
    libraries: list[GuestPath] = []
    """Jar files for Tomcat's common class loader."""
    directory: GuestDirectory = "/"
    port: Annotated[int, Meta(ge=1024, le=65535)] = 8080


class Apache(Struct, frozen=True):
    """Preset: Apache with one worker, for CGI programs and Apache's own modules."""

    root: GuestPath | None = None
    """The document root. If None, it is empty."""
    cgi: dict[Annotated[str, _text(rf"(?:/{_SEGMENT})+/?|/", "the form /cgi-bin/")], GuestPath] = {}
    """CGI programs, or directories of them, by URL prefix."""
    modules: list[Identifier] = []
    """Modules in addition to the preset's, such as `dav` and `dav_fs`."""
    config: str = ""
    """Additional directives for the virtual host."""
    server_config: str = ""
    """Additional directives that Apache accepts only outside a virtual host."""

    @property
    def remembers_nothing(self) -> bool:
        """Whether no module, such as `wsgi` or `perl`, can keep the application's code running between requests."""
        may_load_others = _APACHE_LOADS.search(f"{self.config}\n{self.server_config}")
        return not may_load_others and all(map(_FORGETFUL_MODULE.fullmatch, self.modules))


class Container(Struct, frozen=True):
    """The application comes from a container image. A key that is None takes its value from the image."""

    image: Line | None = None
    """Any source that skopeo reads. A name without a transport means what it means to Docker."""
    build: Line | None = None
    """Instead of `image`: the context directory of a Dockerfile, relative to the description."""
    dockerfile: Line | None = None
    """Relative to `build`. If None, it is `Dockerfile` or `Containerfile`."""
    target: Line | None = None
    build_args: dict[VariableName, Argument] = {}
    tls_verify: bool = True
    entrypoint: list[Argument] | None = None
    """If set, the image's command is ignored too, as in Docker."""
    command: list[Argument] | None = None
    user: Account | None = None
    directory: GuestDirectory | None = None
    port: Port | None = None
    barrier: Target | None = None
    """As in `Http`."""
    hosts: list[HostName] = []
    """Further names for 127.0.0.1."""
    migrate: list[list[Argument]] = []
    """Commands that are passed to the entry point before the application starts, in a build and in an upgrade."""
    volumes: list[GuestPath] | None = None
    """They are added to `state`."""
    stop_signal: Line | None = None
    emptied: list[GuestPath] = []
    """Directories that lose the image's files before `[[file]]` is applied, as under a bind mount."""
    writable: list[GuestPath] = []
    """Directories that are created, or given to the container's user if it cannot write to them."""
    daemons: bool = False
    """Whether the lasting processes that the container starts beside its server, including cron, run as daemons."""
    stop_grace_s: Grace | None = None
    """How long each of those may take to exit after its stop signal."""


class Replies(Struct, frozen=True):
    """How to make replies equal that differ between replicas only in their form."""

    drop_headers: list[HeaderName] = []
    framing: list[Literal["git"]] = []
    """Protocols whose packets are cut again at fixed sizes."""


class Database(Struct, frozen=True):
    """Preset: a database server on its default Unix socket."""

    database: SqlName
    settings: dict[SettingName, DatabaseSetting] = {}
    """Additional server settings."""
    serve: bool = False
    """PostgreSQL only: the database itself is the service, for the clients of `spare proxy --postgres-listen`."""
    locale: str = "C.UTF-8"
    """PostgreSQL only: the database's LC_COLLATE and LC_CTYPE. A state loads only under the locale that it has."""
    user: SqlName | None = None
    """The owner of the database. If None, it is `SERVICE_USER`."""
    password: Identifier | None = None
    """The file in `secrets/` with the password of `user`. If None, that user has no password."""
    trust: bool = False
    """PostgreSQL only: declares that the original server admits `user` with any password, also over TCP."""
    host: HostName | None = None
    """A name under which the application reaches the server."""
    port: Port | None = None
    """The port at `host`. If None, it is the server's usual one."""
    init: list[Line] = []
    """Scripts (.sql, .sql.gz or .sh), relative to the description, that run before the application first starts."""
    init_secret_environment: dict[VariableName, Identifier] = {}
    """Variables for those scripts, each with the name of its file in `secrets/`."""


class Redis(Struct, frozen=True):
    """Preset: Redis at 127.0.0.1:6379. With the release `trixie`, the server is Valkey."""

    expire_every_s: Annotated[int, Meta(ge=1, le=86400)] = 60
    """How often expired keys are deleted. The service never sees them, so this only frees their memory."""
    host: HostName | None = None
    """As in `Database`."""
    password: Identifier | None = None
    """As in `Database`."""


class Nfs(Struct, frozen=True):
    """The service is SPARE's own file server, for the clients of `spare proxy --nfs-listen`."""

    export: Annotated[
        str, _text(rf"(?!.{{256}})(?:/{_SEGMENT})+", "the form /files, at most 255 characters, without a final slash")
    ] = "/files"
    quota_mib: Annotated[int, Meta(ge=1, le=131072)] = 512
    root_squash: bool = True
    """Whether a client's root acts as the user nobody."""
    revision: Annotated[int, Meta(ge=1, le=2)] = 2
    """With 2, the cell refuses to run a change again whose reply it may have forgotten. Images with different revisions
    cannot vote together."""


class Http(Struct, frozen=True):
    """Where the service listens, if no preset provides the web server."""

    socket: Socket
    barrier: Target | None = None
    """A path that only the single worker answers. If None, an empty connection serves as the barrier probe."""


class Process(Struct, frozen=True):
    """A process that the adapter starts and supervises, after the databases and before the presets' web server."""

    name: ProcessName
    command: list[Line]
    ready: Socket
    """The process is ready when this socket accepts connections."""
    user: Account | None = None
    """If None, it is `SERVICE_USER`, or the user of `[container]`."""
    directory: GuestDirectory | None = None
    replace_workers: bool = False
    """Declares that it touches no store and respawns its children, so only those are replaced after an undo."""
    preload: bool = True
    """Whether it gets the shim. Without it, the process must not use the time or random numbers."""


class File(Struct, frozen=True):
    """A file or a directory tree that is put into the image before the steps run."""

    path: GuestPath
    content: str | None = None
    source: Line | None = None
    """Instead of `content`: a file or a directory, relative to the description."""
    mode: Mode | None = None
    """The default is 0644, or 0755 if the source is executable."""


class Step(Struct, frozen=True):
    """A shell script that runs once, when the image is built."""

    name: Line
    run: Script
    user: Account | None = None
    """If None, it is root, or the user of `[container]`."""
    before_start: bool = False
    """Run before any process has started. Other steps run while the databases and the web server are up."""


class Command(Struct, frozen=True):
    """A management command; the operator's arguments are appended."""

    name: ImageName
    command: list[Line]
    user: Account | None = None
    """If None, it is `SERVICE_USER`, or the user of `[container]`."""
    directory: GuestDirectory | None = None
    timeout_s: Annotated[int, Meta(ge=1, le=86400)] = 60


class Periodic(Struct, frozen=True):
    """Replaces a cron job."""

    every_s: Annotated[int, Meta(ge=1, le=31 * 86400)]
    path: Target | None = None
    """A path to request with GET."""
    command: list[Line] = []
    """Instead of `path`: the name of a management command, and its arguments."""


class Worker(Struct, frozen=True):
    """Runs the jobs in some Redis queues, each as one ordered request."""

    name: ImageName
    preset: Literal["rq", "celery", "sidekiq"] | None = None
    app: Line | None = None
    """What the preset loads: a module for RQ, the application for Celery, a Ruby file for Sidekiq."""
    command: list[Line] = []
    """Instead of `preset`: a program that takes one job from its queue, runs it and exits."""
    queues: Annotated[list[Line], Meta(max_length=32)] = []
    """The most urgent is first. With `command`, these are the keys of Redis lists."""
    take_from: Literal["left", "right"] = "left"
    """The end of a list from which `command` takes a job."""
    user: Account | None = None
    """If None, it is `SERVICE_USER`, or the user of `[container]`."""
    directory: GuestDirectory | None = None
    attempts_max: Annotated[int, Meta(ge=1, le=100)] = 3
    retry_s: Annotated[int, Meta(ge=1, le=3600)] = 10
    """The wait after a job's first failure. It doubles with each further one."""
    database: Annotated[int, Meta(ge=0, le=15)] = 0
    """The Redis database that has the queues."""

    @property
    def queue_names(self) -> list[str]:
        """`queues`, or the default queue of the preset's library."""
        return self.queues or ["celery" if self.preset == "celery" else "default"]


class Daemon(Struct, frozen=True):
    """A lasting background process, such as a queue worker or a scheduler. It runs only inside ordered requests."""

    name: ImageName
    command: list[Argument] = []
    """The whole command line, or with `entrypoint` its arguments."""
    entrypoint: bool | Literal["image"] = False
    """If True, the container's entry point precedes `command`, and the container's command is the default. With
    "image", both are those of the image, whatever `[container]` overrides."""
    user: Account | None = None
    """If None, it is `SERVICE_USER`, or the user of `[container]`."""
    directory: GuestDirectory | None = None
    environment: dict[VariableName, str] = {}
    secret_environment: dict[VariableName, Identifier] = {}
    """These variables and `environment` override those that all programs share."""
    stop_signal: Line | None = None
    """If None, it is that of `[container]`, or else SIGTERM."""
    stop_grace_s: Grace | None = None
    """How long it may take to exit after that signal."""


class Mail(Struct, frozen=True):
    """How the gateway delivers the service's mail. None of these keys enters the image."""

    senders: list[Sender]
    """Mail leaves only from these addresses. `@DOMAIN` stands for every address of that domain."""
    relay: HostAndPort | None = None
    """The SMTP server that gets all mail. If None, mail waits in the outbox."""
    tls: Literal["starttls", "implicit", "none"] = "starttls"
    user: Line | None = None
    password: SecretName | None = None
    """The name of one of the gateway's secrets."""
    ca_file: Line | None = None
    """Certificates to trust instead of the system's, relative to the description."""
    address: HostAndPort | None = None
    """Where to connect instead of `relay`, whose host must still match the certificate."""
    per_minute: PerMinute = 600


class Outside(Struct, frozen=True):
    """A rule that allows HTTP calls. Only `url`, `methods`, `kind` and `timeout_s` enter the image."""

    url: OutsideUrl
    """The scheme, host and port of the calls, and a prefix of their path. `*` stands for any public host."""
    methods: list[Method] = field(default_factory=lambda: ["GET", "POST"])
    kind: CallKind | None = None
    """If None, GET and HEAD are lookups, and the other methods are effects."""
    secret: SecretName | None = None
    """The name of one of the gateway's secrets, which it puts into `header` or `field`."""
    header: HeaderName | None = None
    prefix: Annotated[str, _text(r"[ -~]{0,200}", "at most 200 printable ASCII characters")] = ""
    """Precedes the secret in `header`, such as `Bearer `."""
    field: Annotated[str, _text(r"[A-Za-z0-9_.\[\]-]{1,100}", "the form of a form field's name")] | None = None
    address: HostAndPort | None = None
    """Where to connect instead of the URL's host and port. Only this may be an address that is not public."""
    ca_file: Line | None = None
    """As in `Mail`."""
    timeout_s: Annotated[int, Meta(ge=1, le=300)] = 10
    per_minute: PerMinute = 600


class ServiceDescription(Struct, frozen=True):
    """One `service.toml`."""

    name: ImageName
    """The name of the image."""
    summary: Line = "a wrapped service"
    url: SiteUrl = "http://127.0.0.1:8080"
    """The URL at which clients reach the site; steps and processes see it as `$SITE_URL`."""
    release: Literal["bookworm", "trixie"] = "bookworm"
    packages: list[PackageName] = []
    """Debian packages in addition to those of the presets."""
    requirements: Line | None = None
    """A pip requirements file next to the description, with a hash for every wheel."""
    memory_mib: Annotated[int, Meta(ge=128, le=65536)] = 512
    disk_mib: Annotated[int, Meta(ge=512, le=1048576)] = 2048
    state: list[GuestPath] = []
    """Directories and single files that the service writes to. Each is a store."""
    secrets: list[Identifier] = []
    """Generated once for each site. Steps see `admin_password` as `$ADMIN_PASSWORD`; see `SECRETS_DIRECTORY`."""
    refuse: list[Line] = []
    """`REGEX` or `METHOD REGEX`: a request whose path and query contain a match gets 403 and is not executed."""
    warm_up: list[Target] = []
    """GET requests that fill the caches of a new domain's processes. Their changes are discarded."""
    request_timeout_s: Annotated[int, Meta(ge=1, le=3600)] = 30
    body_mib_max: Annotated[int, Meta(ge=1, le=64)] = 64
    """The largest request body that the presets' web server and PHP accept."""
    environment: dict[VariableName, str] = {}
    """Environment variables for steps, processes and management commands."""
    php: Php | None = None
    gunicorn: Gunicorn | None = None
    mariadb: Database | None = None
    postgresql: Database | None = None
    http: Http | None = None
    process: list[Process] = []
    file: list[File] = []
    step: list[Step] = []
    periodic: list[Periodic] = []
    command: list[Command] = []
    reads: list[PathPrefix] = []
    """GET and HEAD requests whose path starts with one of these are first tried in a lane, where they cannot write.
    A prefix may name another method."""
    rack: Rack | None = None
    node: Node | None = None
    apache: Apache | None = None
    replies: Replies = Replies()
    mail: Mail | None = None
    outside: list[Outside] = []
    redis: Redis | None = None
    worker: list[Worker] = []
    container: Container | None = None
    secret_environment: dict[VariableName, Identifier] = {}
    """Environment variables whose values are secrets, each with the name of its file in `secrets/`."""
    state_exclude: list[PathPattern] = []
    """Paths that requests may write to, and that are not replicated. `*` stands for any part of one name."""
    asgi: Asgi | None = None
    psgi: Perl | None = None
    mojolicious: Perl | None = None
    fixed_addresses: bool = False
    """Switches address randomization off for the application, which weakens the diversity of the replicas."""
    java: Java | None = None
    nfs: Nfs | None = None
    daemon: list[Daemon] = []
    server: Literal["replaceable", "kept"] | None = None
    """The memory and the timers of a kept server are state, and every domain executes it. If None, see `is_kept`."""

    @property
    def is_kept(self) -> bool:
        """Whether the service has a kept server. That is the default unless it is known to remember nothing."""
        if self.server is not None:
            return self.server == "kept"
        if self.served_database or self.nfs:
            return False
        preset = self.php or self.apache
        return not (preset and preset.remembers_nothing) or bool(self.process or self.daemon)

    @property
    def variable_owners(self) -> dict[tuple[str | int, ...], ServiceDescription | Daemon]:
        """The sections that have `environment` and `secret_environment`, by their place in the file."""
        return {(): self, **{("daemon", index): one for index, one in enumerate(self.daemon)}}

    @property
    def secret_variables(self) -> dict[tuple[str | int, ...], str]:
        """The file of each secret variable and password, by its place. The last item of that is the name."""
        tables = {(*at, "secret_environment"): one.secret_environment for at, one in self.variable_owners.items()}
        for kind, database in (("mariadb", self.mariadb), ("postgresql", self.postgresql)):
            tables[kind, "init_secret_environment"] = database.init_secret_environment if database else {}
        for kind, store in (("mariadb", self.mariadb), ("postgresql", self.postgresql), ("redis", self.redis)):
            tables[kind,] = {"password": store.password} if store and store.password else {}
        return {(*at, variable): name for at, table in tables.items() for variable, name in table.items()}

    @property
    def served_database(self) -> str | None:
        """The name of the database and of its owner, if the service speaks PostgreSQL's protocol instead of HTTP."""
        return self.postgresql.database if self.postgresql is not None and self.postgresql.serve else None

    @property
    def has_daemons(self) -> bool:
        """Whether it may have daemons."""
        return bool(self.daemon or (self.container and self.container.daemons))

    @property
    def has_rules(self) -> bool:
        """Whether the service gets a gateway. With daemons it does, so its address does not depend on `server`."""
        return self.mail is not None or self.has_daemons or bool(self.outside or self.worker)


# -- the shipped descriptions --------------------------------------------------------------------------------
# The service descriptions that ship with SPARE, one per subdirectory of this package.

TEMPLATES: Final = Path(__file__).parent


def template_names() -> tuple[str, ...]:
    """Return the names of the shipped descriptions, sorted."""
    return tuple(sorted(path.parent.name for path in TEMPLATES.glob(f"*/{DESCRIPTION_FILE}")))


def may_exclude_from(pattern: str, directory: str) -> bool:
    """Return whether a pattern of `state_exclude` could match a directory, a path in it, or one above it."""
    return all(map(fnmatch.fnmatchcase, directory.split("/"), pattern.split("/"), strict=False))
