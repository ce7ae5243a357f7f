"""The compiled description of a service, as the guest reads it from `/etc/spare/service.json`.

The host compiles `service.toml` into a `Description`, with presets expanded, and writes `description.to_json()`.
The JSON keys are the field names; a field with a default may be left out.

An *address* is `unix:PATH` or `tcp:HOST:PORT`. A *command* is a list of arguments; no shell is involved.
A *root* is empty for the guest, or else `Container.root`. There, a command and its directories are those of the
container, and a user is `USER` or `USER:GROUP`, by name or number. Addresses and stores always have the guest's paths.
"""

import json
from dataclasses import asdict, dataclass, field, is_dataclass
from pathlib import Path
from types import UnionType
from typing import Any, get_args, get_origin, get_type_hints

from exec_wrapper.errors import UsageError

DESCRIPTION_PATH = Path("/etc/spare/service.json")
CONTAINER_ROOT = "/srv/container"
KEEPS_SERVER_VARIABLE = "SPARE_KEEPS_SERVER"
"""If set, the server is kept, so that a rehearsal can look at the timers of a replaceable one. `daemons` do not run."""
NO_READS_VARIABLE = "SPARE_NO_READS"
"""If set, every request goes through `execute`. A rehearsal compares such an instance with those that use lanes."""
KEEPS_DATA_VARIABLE = "SPARE_KEEPS_DATA"
"""Set for the `prepare_command` of a database that starts from its former data directory."""
ANY_HOST = "*"
"""The `url` of a rule for calls to any public host."""
STOP_GRACE_S = 10
"""As in Docker."""
OUTSIDE_STORE = "(outside)"
"""The store with the outbox and the parked requests. Every service has it, so no description lists it.

A state directory's store is named after its path, which cannot have parentheses.
"""


@dataclass(frozen=True)
class Directory:
    """A directory that is created, if it is missing, before a process starts."""

    path: str
    user: str = "root"
    mode: int = 0o755


@dataclass(frozen=True)
class Process:
    """A process of the service. It stays in the foreground. Databases start first, then the others in order."""

    name: str
    command: list[str]
    user: str = "root"
    environment: dict[str, str] = field(default_factory=dict)
    working_directory: str = "/"
    directories: list[Directory] = field(default_factory=list)
    prepare_command: list[str] = field(default_factory=list)
    """Run before every start, as `user` and without the shim, for example to create an empty database."""
    ready_address: str = ""
    """The process is ready when this address accepts a connection."""
    ready_command: list[str] = field(default_factory=list)
    """The process is ready when this command, run as `user`, exits with 0."""
    ready_timeout_ms: int = 900_000
    """Generous, to allow for emulated VMs on a busy host. The cell limits the whole boot with `[timeouts] boot_ms`."""
    stop_signal: str = "SIGTERM"
    preload: bool = True
    """Whether the process loads the shim, which supplies the agreed time and random stream."""
    is_database: bool = False
    """A database runs whenever the stores are open. The other processes are restarted after a crash or timeout."""
    replace_workers: bool = False
    """It touches no store, and respawns its children. After an undo or an update, only those are killed."""
    is_stateless: bool = False
    """It only passes requests on, so it keeps running when the other processes are replaced."""
    caches_only_files: bool = False
    """With `replace_workers`: its workers keep no rows between requests, so a lane's survive a write to a database."""
    root: str = ""
    secret_environment: dict[str, str] = field(default_factory=dict)
    """Like that of the description. These variables and `environment` override all shared ones."""
    stop_grace_s: int = STOP_GRACE_S
    """How much of its time a daemon gets after its stop signal."""


@dataclass(frozen=True)
class Barrier:
    """A probe that detects the end of a request: the service's single worker answers it only when it is idle."""

    address: str = ""
    """If empty, the service's HTTP address is used."""
    path: str = ""
    """The probe sends `GET path` and reads the reply. If empty, it only connects and waits for the worker to close."""
    accepts_when_idle: bool = False
    """The worker is behind a web server and accepts only between requests. Once it does, no probe is needed."""


@dataclass(frozen=True)
class StoreSpec:
    """A directory or database that holds state. `adapters.state.make_store` creates the store from it."""

    kind: str
    name: str
    options: dict[str, Any] = field(default_factory=dict)


@dataclass(frozen=True)
class Refusal:
    """A rule that keeps requests from reaching the service. It matches if every field that is set matches."""

    method: str = ""
    target: str = ""
    """A regular expression, searched in the path and query, both as sent and percent-decoded."""
    header: str = ""
    """A regular expression, searched case-insensitively in each `name: value` line."""
    status: int = 403


@dataclass(frozen=True)
class Request:
    """A request that the adapter makes itself."""

    path: str
    method: str = "GET"
    headers: dict[str, str] = field(default_factory=dict)
    """`Host` defaults to the description's `host`."""
    body: str = ""


@dataclass(frozen=True)
class Command:
    """A management command. The operator's arguments are appended to `command`."""

    name: str
    command: list[str]
    user: str = "root"
    environment: dict[str, str] = field(default_factory=dict)
    working_directory: str = "/"
    timeout_ms: int = 60_000
    root: str = ""


@dataclass(frozen=True)
class Periodic:
    """A job that the cell runs at intervals: a request, or a management command with its arguments."""

    name: str
    interval_s: int
    request: Request | None = None
    command: list[str] = field(default_factory=list)
    """The name of a `Command`, followed by arguments."""


@dataclass(frozen=True)
class Worker:
    """Runs the jobs in some Redis queues."""

    command: Command
    """Has the worker's name. With a preset, it gets the job on its standard input."""
    preset: str
    """One of "rq", "celery" and "sidekiq", or empty if the command takes a job from its queue itself."""
    queues: list[str]
    """Their names in the preset's library, or else their keys. The most urgent is first."""
    take_from: str = "left"
    attempts_max: int = 3
    retry_s: int = 10
    database: int = 0
    """The Redis database with its queues and its dead jobs."""


@dataclass(frozen=True)
class Step:
    """A setup step of the image build: a script for `sh -e`."""

    name: str
    run: str
    user: str = "root"
    environment: dict[str, str] = field(default_factory=dict)
    working_directory: str = "/"
    root: str = ""
    secret_environment: dict[str, str] = field(default_factory=dict)
    """As in `Process`."""


@dataclass(frozen=True)
class Lasting:
    """A daemon that the container starts by itself."""

    name: str
    digest: int
    """Identifies its command line, which may hold a secret."""
    detaches: bool = False
    """Its first process exits once it has started."""
    mark: int = 0
    """If others have the same command line, the digest of a variable or a directory that only it has."""
    stop_signal: str = "SIGTERM"


@dataclass(frozen=True)
class Container:
    """An unpacked container image. The file stores below its root are its volumes."""

    root: str = CONTAINER_ROOT
    user: str = "root"
    """Owns the volumes that the image lacks."""
    environment: dict[str, str] = field(default_factory=dict)
    """Variables for all that runs in the container. They override those of the description."""
    hosts: list[str] = field(default_factory=list)
    """Further names for 127.0.0.1."""
    migrations: list[Command] = field(default_factory=list)
    """Run while only the databases are running: during the setup, and in an upgrade."""
    leftovers: list[str] = field(default_factory=list)
    """The pid files and sockets that are removed before each start. The setup finds them."""
    emptied: list[str] = field(default_factory=list)
    """The directories whose files the setup removes."""
    writable: list[str] = field(default_factory=list)
    """The directories that the setup creates, or gives to `user` if that cannot write to them."""
    excluded: list[str] = field(default_factory=list)
    """The patterns of `state_exclude` that are outside the stores, such as whole volumes."""
    lasting: list[Lasting] = field(default_factory=list)
    """The daemons that the container starts by itself. The setup finds them."""
    runs_daemons: bool = False
    """Whether `lasting` are kept from starting, and run like `Description.daemons` instead."""
    stop_grace_s: int = STOP_GRACE_S
    """`Process.stop_grace_s` for the daemons in `lasting`."""


@dataclass(frozen=True)
class OutsideRule:
    """A rule that allows HTTP calls to the outside."""

    url: str
    """`SCHEME://HOST[:PORT][/PREFIX]`, as the operator wrote it, or `ANY_HOST`."""
    methods: list[str]
    kind: str
    """One of "deferred", "lookup" and "effect"."""
    timeout_ms: int = 10_000


@dataclass(frozen=True)
class GoProgram:
    """A Go program whose generator the setup has changed. The digests are SHA-256, in hexadecimal."""

    path: str
    """As the application sees it."""
    release: str
    original_digest: str
    digest: str
    is_server: bool = False


@dataclass(frozen=True)
class Description:
    """Everything that the generic adapter knows about a service."""

    name: str
    http_address: str
    version: str = "1"
    state_format: int = 1
    host: str = "localhost"
    """The `Host` header of warm-up requests, periodic requests and the barrier."""
    environment: dict[str, str] = field(default_factory=dict)
    """Environment variables for every process, step and command."""
    processes: list[Process] = field(default_factory=list)
    barrier: Barrier | None = None
    """If None, a request counts as finished when the service closes the connection."""
    request_timeout_ms: int = 30_000
    stores: list[StoreSpec] = field(default_factory=list)
    refusals: list[Refusal] = field(default_factory=list)
    warm_up: list[Request] = field(default_factory=list)
    periodic: list[Periodic] = field(default_factory=list)
    commands: list[Command] = field(default_factory=list)
    steps_before_start: list[Step] = field(default_factory=list)
    """Run before any process has started."""
    steps_after_start: list[Step] = field(default_factory=list)
    """Run while all processes are running. The content of the stores afterwards is the initial state."""
    state_directory: str = "/var/lib/spare/state"
    """Holds the snapshot and the journal."""
    run_directory: str = "/run/spare"
    """Holds the memory page that the adapter shares with the shim."""
    shim_path: str = "/usr/local/lib/spare-shim.so"
    read_prefixes: list[str] = field(default_factory=list)
    """A request that starts with one of these, such as `GET /`, is first tried in a lane, where it cannot write."""
    lane_directories: list[str] = field(default_factory=list)
    """Each additional lane has its own, empty copy of these. They must contain the application's sockets."""
    scratch_directories: list[str] = field(default_factory=list)
    """When a request fills a disk, the files that it has changed here are deleted. No store is one of these."""
    disk_mib: int = 2048
    """No request may write more, even in a container, whose disk has no size."""
    dropped_headers: list[str] = field(default_factory=list)
    """Names of headers that are removed from the service's replies."""
    framings: list[str] = field(default_factory=list)
    """Keys of `framings.FRAMINGS`, which are applied to the service's replies."""
    has_own_network: bool = False
    """Whether the adapter has a network namespace to itself, as in every image. If not, it listens on no TCP port."""
    leaves_smtp_port: bool = False
    """The adapter does not listen on port 25, because a process of the service may do so."""
    outside: list[OutsideRule] = field(default_factory=list)
    gateway_keys: list[str] = field(default_factory=list)
    """The Ed25519 public keys whose messages the adapter accepts, in hexadecimal."""
    outside_address: str = "127.0.0.1"
    """The IPv4 address that `/etc/hosts` gives for the hosts of `outside`. The adapter adds it to `lo`."""
    outside_certificate: str = ""
    """A PEM file with the certificate for those hosts and its key. Empty if no rule uses HTTPS."""
    workers: list[Worker] = field(default_factory=list)
    container: Container | None = None
    secret_environment: dict[str, str] = field(default_factory=dict)
    """Variables for all but the databases. Each has the name of the file in `secrets_directory` with its value."""
    secrets_directory: str = "/etc/spare/secrets"
    steps_before_application: list[Step] = field(default_factory=list)
    """Run at the build, when only the databases have started."""
    fixed_addresses: bool = False
    """The application and the commands run without address randomization."""
    daemons: list[Process] = field(default_factory=list)
    """Lasting background processes, which run only inside ordered requests. None has an address to wait for."""
    go_programs: list[GoProgram] = field(default_factory=list)
    """The setup finds these."""
    keeps_server: bool = False
    """The processes that are no databases run like a daemon, and their memory is state."""
    has_one_worker: bool = False
    """The server takes one request at a time, so a stream would keep all other clients waiting."""
    https_address: str = ""
    """If set, it replaces `http_address` for a request whose client has used HTTPS. It speaks plain HTTP too."""
    excluded_paths: list[str] = field(default_factory=list)
    """The patterns of `state_exclude` that are outside the stores. A container has them in `excluded`."""

    @property
    def calls_any_host(self) -> bool:
        """Whether the adapter answers for every public name. `outside_certificate` then has its authority's key."""
        return any(rule.url == ANY_HOST for rule in self.outside)

    def to_json(self) -> str:
        """Return the content of `service.json`."""
        return json.dumps(asdict(self), indent=2, sort_keys=True) + "\n"


def live_directories(description: Description) -> dict[str, Path]:
    """Return the directory with the files of each store, by name."""
    found = {spec.name: spec.options.get("path") or spec.options.get("data_directory") for spec in description.stores}
    found.update(
        (spec.name, Path(spec.options["path"]).parent) for spec in description.stores if "is_file" in spec.options
    )
    found[OUTSIDE_STORE] = str(Path(description.state_directory, "outside"))
    return {name: Path(path) for name, path in found.items() if path}


def parse_description(text: str) -> Description:
    """Parse the output of `Description.to_json`.

    Raises:
        UsageError: the text is not a valid description.
    """
    try:
        description: Description = _convert(json.loads(text), Description, "service")
    except (TypeError, ValueError) as error:
        raise UsageError(f"the compiled service description is invalid: {error}; rebuild the image") from error
    return description


def read_description(path: Path = DESCRIPTION_PATH) -> Description:
    """Return the description in the file `path`.

    Raises:
        UsageError: the file is missing or invalid.
    """
    try:
        return parse_description(path.read_text(encoding="utf-8"))
    except OSError as error:
        raise UsageError(f"cannot read the service description {path}: {error.strerror}") from error


def _convert(value: Any, wanted: Any, where: str) -> Any:
    origin, arguments = get_origin(wanted), get_args(wanted)
    if wanted is Any:
        return value
    if origin is UnionType:
        return None if value is None else _convert(value, arguments[0], where)
    expected = dict if is_dataclass(wanted) else origin or wanted
    if not isinstance(value, expected):
        raise TypeError(f"{where} must be of type {expected.__name__}")
    if origin is list:
        return [_convert(item, arguments[0], f"{where}[{index}]") for index, item in enumerate(value)]
    if origin is dict:
        return {key: _convert(item, arguments[1], f"{where}.{key}") for key, item in value.items()}
    return _convert_record(value, wanted, where) if is_dataclass(wanted) else value


def _convert_record(value: dict[str, Any], record: Any, where: str) -> Any:
    """The host also reads the images of earlier releases, whose further keys only their own code needs."""
    types = get_type_hints(record)
    return record(**{key: _convert(item, types[key], f"{where}.{key}") for key, item in value.items() if key in types})
