"""Loads a service description and reports all of its errors at once, each with its line number.

Syntax and individual values are checked in the same way as a cell's configuration. The rules in this module involve
several keys, or the files next to the description.
"""

import os
import re
from collections.abc import Iterable, Iterator
from functools import cache
from pathlib import Path, PurePosixPath
from typing import Final

from exec_wrapper.adapters import shim
from exec_wrapper.adapters.go.preparation import obstacle
from exec_wrapper.errors import UsageError
from exec_wrapper.protocol.wire import READ_PREFIXES_MAX
from exec_wrapper.stores.redis import server as redis
from images.errors import BuildFailed
from images.input_limits import GENERATED_BYTES_MAX, load_toml, read_limited
from images.npm import read_lock
from images.services import outside
from images.services.compiler import (
    REDIS_COMMAND,
    database_server,
    empty_directories,
    file_endings,
    read_prefixes,
    source_files,
    split_refusal,
)
from images.services.databases import ADDRESS, SCRIPT_SUFFIXES, public_password, sql_databases, tcp_port
from images.services.nfs_image import disk_mib_min
from images.services.schema import (
    DESCRIPTION_FILE,
    FRONT_KEY,
    OWNER_PASSWORD,
    Daemon,
    Database,
    File,
    Nfs,
    Process,
    ServiceDescription,
    may_exclude_from,
)
from images.services.secrets import SECRETS_DIRECTORY_NAME
from images.services.web_presets import NGINX_SECTIONS, WEB_SECTIONS, web_tier
from images.typed_text import decode_text
from replica_manager.config.decode import decode_as
from replica_manager.config.findings import ConfigError, Finding, Report, did_you_mean
from replica_manager.config.loader import parse, read_text
from replica_manager.config.positions import KeyPath
from replica_manager.services.container_check import check_container, check_signal
from replica_manager.services.former_keys import without_former_keys
from replica_manager.services.outside_check import check_outside

CELL_FILE: Final = "spare.toml"
_DIGEST: Final = "[0-9a-f]{6,64}"
_PRESET_PROCESSES: Final = {
    "nginx": NGINX_SECTIONS,
    "uvicorn": ("asgi",),
    "starman": ("psgi",),
    "mojolicious": ("mojolicious",),
    "php-fpm": ("php",),
    "unicorn": ("rack",),
    **{name: (name,) for name in ("gunicorn", "node", "java", "apache", "mariadb", "postgresql", "redis")},
    "container": ("container",),
    "redis-relay": ("redis",),
}
"""The sections that start each process."""
_VOLATILE: Final = ("/dev", "/proc", "/run", "/sys", "/tmp", "/var/run", "/var/tmp")  # noqa: S108 - in the guest
"""Directories that are empty whenever a domain starts."""
_NOT_STATE: Final = (
    *("/etc/spare", "/opt/spare", "/usr/bin", "/usr/lib", "/var/lib/nginx"),
    *("/var/lib/spare", "/var/lib/spare-mariadb", "/var/lib/spare-postgresql"),
)
_DATABASE_FILES: Final = {"/var/lib/mysql": "mariadb", "/var/lib/postgresql": "postgresql"}
_SHARED_BY_LANES: Final = ("/run/spare", "/run/mysqld", "/run/postgresql")
_NOT_WITH_SERVE: Final = (
    *WEB_SECTIONS,
    *("mariadb", "redis", "process", "worker", "daemon", "mail", "outside", "replies"),
    *("url", "state", "refuse", "warm_up", "reads", "body_mib_max", "fixed_addresses", "server"),
)
_WITH_NFS: Final = ("name", "summary", "release", "memory_mib", "disk_mib", "secrets", "nfs")
_ADAPTER_VARIABLES: Final = ("LD_PRELOAD", "PYTHONHASHSEED")
_SHELL_VARIABLES: Final = ("HOME", "IFS", "LANG", "PATH", "PWD", "SITE_URL", "USER", *_ADAPTER_VARIABLES)

_FIRST_UNPRIVILEGED_PORT: Final = 1024


def check_description(path: Path) -> list[Finding]:
    """Return all errors and warnings for the description at `path`, in line order."""
    return _examine(path)[1]


def load_description(path: Path, edited: str | None = None) -> ServiceDescription:
    """Return the description in the file `path`, or the one that it would have with the text `edited`.

    Raises:
        ConfigError: the file cannot be read or has errors; `findings` lists all of them.
    """
    service, findings = _examine(path, edited)
    if service is None or any(finding.severity == "error" for finding in findings):
        raise ConfigError(str(path), findings)
    return service


def _examine(path: Path, edited: str | None = None) -> tuple[ServiceDescription | None, list[Finding]]:
    if not os.path.exists(path):
        return None, [Finding("error", 0, "", "there is no such file", "create one with `spare service new`")]
    values, report = parse(read_text(path) if edited is None else edited)
    if report.findings:
        return None, report.findings
    service = decode_as(ServiceDescription, without_former_keys(values, report), report)
    if service.nfs is None:
        _check_wrapped(service, path, report)
    else:
        _check_nfs(service, service.nfs, report)
    if path.name == DESCRIPTION_FILE:
        _check_cell_file(service, path.with_name(CELL_FILE), report)
    return service, report.in_file_order()


def _check_wrapped(service: ServiceDescription, path: Path, report: Report) -> None:
    check_server = _check_web if service.served_database is None else _check_served
    check_server(service, report)
    _check_databases(service, report)
    _check_state(service, report)
    _check_exclusions(service, report)
    _check_patterns(service, report)
    _check_names(service, report)
    _check_work(service, report)
    _check_reads(service, report)
    _check_redis(service, report)
    _check_workers(service, report)
    _check_daemons(service, report)
    _check_files(service, path.parent, report)
    _check_programs(service, path.parent, report)
    check_database_access(service, path.parent, report)
    check_java(service, report)
    check_container(service, path.parent, report)
    check_outside(service, path.parent, report)


def _check_nfs(service: ServiceDescription, nfs: Nfs, report: Report) -> None:
    for key in service.__struct_fields__:
        if key not in _WITH_NFS and report.is_given((key,)):
            report.error((key,), "does not apply with [nfs], where the cell runs only the file server", "remove it")
    if service.secrets != [FRONT_KEY]:
        hint = f'write secrets = ["{FRONT_KEY}"] at the top of the file'
        report.error(("nfs",), "needs exactly one secret", hint, uses=(("secrets",),))
    if service.disk_mib < disk_mib_min(nfs.quota_mib):
        message = f"a quota of {nfs.quota_mib} MiB does not fit a disk of {service.disk_mib} MiB"
        hint = f"lower it, or write disk_mib = {disk_mib_min(nfs.quota_mib)} at the top of the file"
        report.error(("nfs", "quota_mib"), message, hint, uses=(("disk_mib",),))


def _check_cell_file(service: ServiceDescription, path: Path, report: Report) -> None:
    try:
        document = load_toml(decode_text(read_limited(path)))
        section, mode = document["service"], document.get("cell", {}).get("mode", "spare")
        image = section["image"]
    except OSError, ValueError, KeyError, TypeError, AttributeError:
        return  # The cell file is optional, and `spare cell check` reports its errors.
    if isinstance(image, str) and not re.fullmatch(f"{re.escape(service.name)}(-{_DIGEST})?|{_DIGEST}", image):
        message = f"this description builds the image `{service.name}`, but {path.name} names the image {image!r}"
        report.warning(("name",), message, f'write image = "{service.name}" under [service] in {path.name}')
    # No error, so that a conversion still writes the file that needs the key.
    if service.is_kept and (mode != "spare" or section.get("determinism") == "strict"):
        message = 'the server is kept, and the cell refuses that without mode = "spare" and best-effort determinism'
        advice = f'change {path.name}, or write server = "replaceable" if the server remembers nothing between requests'
        report.warning(("server",), message, advice)
    if service.has_daemons and section.get("determinism") != "best-effort":
        message = "a replica that has just become active lacks the daemons, which strict voting takes for a fault"
        advice = f'write determinism = "best-effort" under [service] in {path.name}'
        report.error(("daemon",) if service.daemon else ("container", "daemons"), message, advice)


def _check_web(service: ServiceDescription, report: Report) -> None:
    given = [name for name in WEB_SECTIONS if getattr(service, name) is not None]
    if service.mariadb is not None and service.mariadb.serve:
        report.error(("mariadb", "serve"), "only PostgreSQL can be served", "remove this key, or use [postgresql]")
    elif not given:
        sections = ", ".join(f"[{name}]" for name in WEB_SECTIONS if name != "http")
        hint = f"add {sections}, or [http] with a [[process]]"
        hint += "; to serve the database itself, write serve = true under [postgresql]" if service.postgresql else ""
        report.error(
            (), "no section defines a server that answers HTTP requests", hint, uses=(("postgresql", "serve"),)
        )
    for name in given[1:]:
        report.error((name,), f"[{given[0]}] already answers HTTP requests", "keep one of the two sections")
    if given == ["http"] and not service.process:
        report.error(("http",), "no process listens on this socket", "add a [[process]]", uses=(("process",),))
    if given in (["http"], ["node"], ["java"], ["container"]) and report.is_given(("body_mib_max",)):
        report.warning(("body_mib_max",), f"has no effect with [{given[0]}]", "set the limit in the service")
    if service.fixed_addresses:
        message = "weakens diversity: one exploit of a memory error then works on every replica"
        report.warning(("fixed_addresses",), message, "if you can, sort whatever the application orders by address")
    port = service.url.rpartition(":")[2]
    if port.isdigit() and not 0 < int(port) < 65536:
        report.error(("url",), f"the port {port} is not between 1 and 65535")


def _check_served(service: ServiceDescription, report: Report) -> None:
    default = ServiceDescription(service.name)
    unfit: list[KeyPath] = [(key,) for key in _NOT_WITH_SERVE if getattr(service, key) != getattr(default, key)]
    unfit += [("periodic", index, "path") for index, job in enumerate(service.periodic) if job.path is not None]
    for path in unfit:
        report.error(path, "does not apply with serve = true, where the cell runs only PostgreSQL", "remove it")
    if not {OWNER_PASSWORD, FRONT_KEY} <= set(service.secrets):
        hint = f'write secrets = ["{OWNER_PASSWORD}", "{FRONT_KEY}"] at the top of the file'
        report.error(("postgresql", "serve"), "needs two secrets", hint, uses=(("secrets",),))


def _check_databases(service: ServiceDescription, report: Report) -> None:
    for kind, database in (("mariadb", service.mariadb), ("postgresql", service.postgresql)):
        if database is None:
            continue
        serve = database.serve and kind == "postgresql"
        port = tcp_port(kind, database, service.container is not None) or None
        # Try each key in a database of its own, so that an error points to the key that causes it.
        trials: dict[KeyPath, Database] = {(kind, "database"): Database(database.database, {}, serve, port=port)}
        trials[kind, "user"] = Database("site", user=database.user)
        trials[kind, "locale"] = Database("site", locale=database.locale)
        if kind == "mariadb" and report.is_given((kind, "locale")):
            report.error((kind, "locale"), "applies only to [postgresql]", "set collation_server in `settings`")
        for key, value in database.settings.items():
            trials[kind, "settings", key] = Database("site", {key: value}, serve)
        for path, trial in trials.items():
            try:
                database_server(kind, trial, service.release)
            except UsageError as error:
                report.error(path, str(error))


def _check_redis(service: ServiceDescription, report: Report) -> None:
    if service.redis is None:
        return
    if "/redis" in service.state:
        report.error(("state", service.state.index("/redis")), "/redis maps to the store name of [redis]", "rename it")
    for index, command in enumerate(service.command):
        if command.name == REDIS_COMMAND:
            report.error(("command", index, "name"), f"[redis] already has a command `{REDIS_COMMAND}`", "remove it")
    for index, process in enumerate(service.process):
        if process.ready == f"{redis.HOST}:{redis.PORT}":
            report.error(("process", index, "ready"), "[redis] already listens there", "remove this [[process]]")


def _check_state(service: ServiceDescription, report: Report) -> None:
    reserved = _VOLATILE + _NOT_STATE + (() if service.redis is None else ("/var/lib/spare-redis",))
    for index, directory in enumerate(service.state):
        path: KeyPath = ("state", index)
        if other := _overlap(directory, service.state[:index]):
            report.error(path, f"{directory} overlaps {other}", "keep the outer directory only")
        elif other := _overlap(directory, reserved):
            report.error(
                path,
                f"{directory} overlaps {other}, which cannot be state",
                "list only directories with the service's own data",
            )
        elif other := _overlap(directory, _DATABASE_FILES):
            report.error(path, "a database server's files cannot be state", f"use [{_DATABASE_FILES[other]}]")
        elif directory.replace("/", "-") in (earlier.replace("/", "-") for earlier in service.state[:index]):
            report.error(path, f"{directory} maps to the same store name as an earlier directory", "rename one")
        elif _may_be_mistaken_for_file(directory, service):
            hint = 'if it is a file that a step or a request creates, add a [[file]] with this path and content = ""'
            report.warning(path, f"{directory} becomes a directory unless the image has a file there", hint)
    has_store = service.state or any(db is not None for db in (service.mariadb, service.postgresql, service.redis))
    if not has_store and service.container is None and not report.findings:
        report.warning(
            ("state",), "the service has no state directory and no database", "anything that it writes will be lost"
        )


def _may_be_mistaken_for_file(path: str, service: ServiceDescription) -> bool:
    is_decided = path.endswith(file_endings(service)) or any(
        f"{file.path}/".startswith(f"{path}/") for file in service.file
    )
    return path.endswith(file_endings()) and not is_decided


def _check_exclusions(service: ServiceDescription, report: Report) -> None:
    if not service.state_exclude or service.container is not None:
        return  # Only the build knows the volumes of a container image.
    directories = [*service.state, *(web_tier(service).state if service.php else ())]
    for index, pattern in enumerate(service.state_exclude):
        others = [directory for directory in directories if not pattern.startswith(directory + "/")]
        if lost := [directory for directory in others if may_exclude_from(pattern, directory)]:
            message = f"{pattern} overlaps the state directory {lost[0]}"
            hint = "begin it with that directory and a slash, or name a path outside it"
            report.error(("state_exclude", index), message, hint, uses=(("state",),))


def _overlap(directory: str, others: Iterable[str]) -> str | None:
    path = _with_slash(directory)
    for other in others:
        if path.startswith(_with_slash(other)) or _with_slash(other).startswith(path):
            return other
    return None


@cache
def _with_slash(directory: str) -> str:
    return str(PurePosixPath(directory)).rstrip("/") + "/"


def _check_patterns(service: ServiceDescription, report: Report) -> None:
    patterns: dict[KeyPath, str] = {("refuse", at): split_refusal(rule)[1] for at, rule in enumerate(service.refuse)}
    for name in NGINX_SECTIONS:
        if (preset := getattr(service, name)) is not None:
            patterns |= {(name, "deny", index): pattern for index, pattern in enumerate(preset.deny)}
    for path, pattern in patterns.items():
        try:
            compiled = re.compile(pattern)
        except (re.error, OverflowError, RecursionError) as error:
            report.error(path, f"not a regular expression: {error}")
            continue
        if path[0] == "refuse" and re.match(r"\^\(?[A-Z]{3}", compiled.pattern):
            report.error(path, "the expression is matched against the path", "write the method first: 'POST ^/path'")


def _check_names(service: ServiceDescription, report: Report) -> None:
    lists: dict[str, list[str]] = {
        "secrets": service.secrets,
        "process": [process.name for process in service.process],
        "command": [command.name for command in service.command],
        "worker": [worker.name for worker in service.worker],
        "daemon": [daemon.name for daemon in service.daemon],
    }
    for key, names in lists.items():
        for index in _repeated(names):
            report.error((key, index) if key == "secrets" else (key, index, "name"), f"`{names[index]}` is used twice")
    for index, process in enumerate(service.process):
        if _has_preset_process(service, process.name):
            report.error(
                ("process", index, "name"), f"a preset already has a process `{process.name}`", "choose another name"
            )
    for index, name in enumerate(service.secrets):
        if name.upper() in (*_SHELL_VARIABLES, *service.environment):
            report.error(
                ("secrets", index), f"build steps already have a variable {name.upper()}", "choose another name"
            )
    for place, owner in service.variable_owners.items():
        for name, value in owner.environment.items():
            if name in _ADAPTER_VARIABLES and not (service.container and name == "LD_PRELOAD"):
                report.error((*place, "environment", name), "the adapter sets this variable")
            if "\0" in value:
                report.error((*place, "environment", name), "a variable cannot contain a NUL character")


def _has_preset_process(service: ServiceDescription, name: str) -> bool:
    return any(getattr(service, section) is not None for section in _PRESET_PROCESSES.get(name, ()))


def _repeated(names: list[str]) -> Iterator[int]:
    return (index for index, name in enumerate(names) if name in names[:index])


def _check_work(service: ServiceDescription, report: Report) -> None:
    commands = [command.name for command in service.command] + ([] if service.redis is None else [REDIS_COMMAND])
    for key in ("process", "command"):
        for index, entry in enumerate(getattr(service, key)):
            if not entry.command:
                report.error((key, index, "command"), "the command is empty", 'write ["PROGRAM", "ARGUMENT"]')
    for index, periodic in enumerate(service.periodic):
        path: KeyPath = ("periodic", index)
        if (periodic.path, periodic.command) in [(job.path, job.command) for job in service.periodic[:index]]:
            report.error(path, "an earlier [[periodic]] does the same work", uses=((*path, "path"), (*path, "command")))
        elif (periodic.path is None) == (not periodic.command):
            report.error(path, "needs either `path` or `command`", uses=((*path, "path"), (*path, "command")))
        elif periodic.command and periodic.command[0] not in commands:
            name = periodic.command[0]
            report.error((*path, "command"), f"there is no [[command]] `{name}`", did_you_mean(name, commands))


def _check_workers(service: ServiceDescription, report: Report) -> None:
    if service.worker and service.redis is None:
        report.error(("worker", 0), "a worker takes its jobs from Redis", "add [redis]")
    watched: set[tuple[str | None, int, str]] = set()
    for index, worker in enumerate(service.worker):
        path: KeyPath = ("worker", index)
        uses = tuple((*path, key) for key in ("preset", "command", "queues", "app"))
        if (worker.preset is None) == (not worker.command):
            report.error(path, "needs either `preset` or `command`", uses=uses)
        elif worker.command and not worker.queues:
            report.error(path, "needs `queues`", "list the keys of the Redis lists that hold the jobs", uses=uses)
        elif worker.preset == "celery" and worker.app is None:
            report.error(path, "needs `app`", "write what you pass to `celery --app`", uses=uses)
        elif report.is_given((*path, unused := "app" if worker.command else "take_from")):
            report.error((*path, unused), f"has no effect with `{'command' if worker.command else 'preset'}`")
        for queue in worker.queue_names:
            if (worker.preset, worker.database, queue) in watched:
                report.error(path, f"the queue `{queue}` is listed twice", "give each queue to one worker", uses=uses)
            watched.add((worker.preset, worker.database, queue))


def _check_daemons(service: ServiceDescription, report: Report) -> None:
    taken = {process.name: "a [[process]]" for process in service.process}
    taken |= {worker.name: "a [[worker]]" for worker in service.worker}
    taken |= {name: "a preset's process" for name in _PRESET_PROCESSES if _has_preset_process(service, name)}
    for index, daemon in enumerate(service.daemon):
        path: KeyPath = ("daemon", index)
        if daemon.name in taken:
            report.error((*path, "name"), f"{taken[daemon.name]} has the name `{daemon.name}`", "choose another name")
        if daemon.entrypoint and service.container is None:
            report.error((*path, "entrypoint"), "only a [container] has an entry point", "remove it")
        elif not daemon.entrypoint and not any(daemon.command[:1]):
            uses = ((*path, "command"), (*path, "entrypoint"))
            report.error(path, "needs a `command`", 'write command = ["PROGRAM", "ARGUMENT"]', uses=uses)
        check_signal(daemon.stop_signal, (*path, "stop_signal"), report)


def _check_reads(service: ServiceDescription, report: Report) -> None:
    if not service.reads:
        return
    if service.is_kept:
        hint = 'remove it, or write server = "replaceable" if the server may be killed between any two requests'
        report.warning(("reads",), "has no effect on a kept server", hint)
        return
    if len(read_prefixes(service)) > READ_PREFIXES_MAX:
        message = f"has more than {READ_PREFIXES_MAX // 2} prefixes; one with a method counts half"
        report.error(("reads",), message, "use shorter prefixes, which cover more paths")
    for name in ("node", "java", "apache"):
        if getattr(service, name) is not None:
            message = f"cannot be combined with [{name}], because lanes cannot share its TCP port"
            report.error(("reads",), message, "remove `reads`")
    processes = list(enumerate(service.process))
    sockets: dict[KeyPath, str] = {("process", index, "ready"): process.ready for index, process in processes}
    for path, socket in sockets.items():
        directory = os.path.dirname(socket)
        if not directory.startswith("/run/") or _overlap(directory, _SHARED_BY_LANES):
            message = f"with `reads`, each lane needs its own copy of the socket {socket}"
            report.error(path, message, "use a Unix socket in a directory of its own, such as /run/app/http.sock")
    if service.http is not None and os.path.dirname(service.http.socket) not in map(os.path.dirname, sockets.values()):
        message = "with `reads`, this socket must be in the directory of a process's `ready` socket"
        report.error(("http", "socket"), message, uses=(("process",),))


def _check_files(service: ServiceDescription, directory: Path, report: Report) -> None:
    if service.requirements is not None and not os.path.isfile(directory / service.requirements):
        report.error(("requirements",), f"there is no file {directory / service.requirements}")
    if service.node is not None and service.node.lock is not None:
        try:
            read_lock(read_limited(directory / service.node.lock, GENERATED_BYTES_MAX))
        except OSError as error:
            report.error(("node", "lock"), f"{error.filename} cannot be read: {error.strerror}")
        except BuildFailed as error:
            report.error(("node", "lock"), str(error).rstrip("."), error.hint)
    for index in _repeated([file.path for file in service.file]):
        report.error(("file", index, "path"), f"{service.file[index].path} is used twice")
    for index, file in enumerate(service.file):
        _check_file(file, ("file", index), directory, report, service.container is not None)


def _check_programs(service: ServiceDescription, directory: Path, report: Report) -> None:
    """Examine the programs that come from a [[file]]. The build examines those from packages."""
    programs: dict[KeyPath, Process | Daemon] = {("daemon", at): daemon for at, daemon in enumerate(service.daemon)}
    programs |= {("process", at): process for at, process in enumerate(service.process) if process.preload}
    for path, owner in programs.items():
        program = PurePosixPath(owner.directory or "/", *owner.command[:1])
        for file in service.file:
            source = directory / (file.source or "") / os.path.relpath(program, file.path)
            if file.source and program.is_relative_to(file.path) and (cause := obstacle(str(source))):
                is_server = isinstance(owner, Process) and service.http and owner.ready == service.http.socket
                complain = report.error if is_server else report.warning
                complain((*path, "command"), f"{program} {cause}", shim.REMEDY)


def _check_file(file: File, path: KeyPath, directory: Path, report: Report, is_in_container: bool) -> None:
    is_secret = is_in_container and file.path.startswith("/run/secrets/")
    if not is_secret and any(map(PurePosixPath(file.path).is_relative_to, _VOLATILE)):
        report.error((*path, "path"), f"{file.path} is in a directory that is empty when a domain starts")
    if (file.content is None) == (file.source is None):
        report.error(path, "needs either `content` or `source`", uses=((*path, "content"), (*path, "source")))
    elif file.source is not None:
        try:
            problem = _source_problem(directory / file.source, directory)
        except OSError as error:
            problem = f"{error.filename} cannot be read: {error.strerror}"
        if problem:
            report.error((*path, "source"), problem)


def _source_problem(source: Path, directory: Path) -> str:
    if not source.exists():
        return f"there is no file or directory {source}"
    if (directory / SECRETS_DIRECTORY_NAME).resolve().is_relative_to(source.resolve()):
        return f"{source} contains the site's secrets; move the code into a subdirectory"
    files = list(source_files(source)) if source.is_dir() else [source]
    if not files and not any(empty_directories(source)):
        return f"the directory {source} has no files"
    other = next((file for file in files if not file.is_file()), None)
    return f"{other} is not a regular file; create links to directories in a [[step]]" if other else ""


def check_java(service: ServiceDescription, report: Report) -> None:
    """Report the mistakes in `[java]` that involve several keys."""
    java = service.java
    if java is None:
        return
    if (java.war is None) == (java.jar is None):
        hint = 'write war = "/srv/site.war" to use Tomcat, or jar = "/srv/site.jar" for a program with its own server'
        report.error(("java",), "needs either `war` or `jar`", hint, uses=(("java", "war"), ("java", "jar")))
        return
    for key in ("arguments",) if java.war else ("context_path", "libraries"):
        if report.is_given(("java", key)):
            report.error(("java", key), f"applies only with `{'jar' if java.war else 'war'}`", "remove it")
    for index, option in enumerate(java.options):
        if not option.startswith("-"):
            hint = "write an option and its value as one string, such as --add-opens=MODULE/PACKAGE=ALL-UNNAMED"
            report.error(("java", "options", index), "is not an option of the JVM", hint)


def check_database_access(service: ServiceDescription, directory: Path, report: Report) -> None:
    """Report what is wrong with `user`, `password`, `host`, `port` and `init`. `directory` has the description."""
    if service.served_database:
        for key in ("user", "password", "trust", "host", "port", "init"):
            if getattr(service.postgresql, key):
                report.error(("postgresql", key), "does not apply with serve = true", "remove it")
        return
    _check_hosts(service, report)
    _check_ports(service, report)
    for kind, database in sql_databases(service).items():
        if database.trust and (kind == "mariadb" or database.password):
            report.error((kind, "trust"), "applies only to [postgresql] without `password`", "remove it")
        if kind == "postgresql" and public_password(database, service.container is not None):
            hint = 'write password = "db_password", and put the password into secrets/db_password'
            hint += "; or write trust = true if the original server checks none"
            report.warning((kind,), "has no `password`, so a login with the application's own password fails", hint)
        for index, script in enumerate(database.init):
            if not script.endswith(SCRIPT_SUFFIXES):
                report.error((kind, "init", index), f"{script} is not a script", "name a .sql, .sql.gz or .sh file")
            elif not os.path.isfile(directory / script):
                report.error((kind, "init", index), f"there is no file {directory / script}")


def _check_hosts(service: ServiceDescription, report: Report) -> None:
    for kind, section in (("mariadb", service.mariadb), ("postgresql", service.postgresql), ("redis", service.redis)):
        host = (section.host or "").lower() if section else ""
        if host != ADDRESS and re.fullmatch(r"[0-9.]+", host):
            report.error((kind, "host"), f"{host} is an address", f"give the application a name, or {ADDRESS}")
        elif host and host in outside.hosts(service):
            report.error((kind, "host"), f"{host} is also the host of an [[outside]] rule", "choose another name")


def _check_ports(service: ServiceDescription, report: Report) -> None:
    taken = {process.ready.rpartition(":")[2]: f"the process {process.name}" for process in service.process}
    taken["6379"] = "Redis"
    if service.container:
        taken[str(service.container.port)] = "[container]"
    for kind, database in sql_databases(service).items():
        if not (port := tcp_port(kind, database, service.container is not None)):
            continue
        if port < _FIRST_UNPRIVILEGED_PORT:
            report.error((kind, "port"), f"only root can listen on port {port}", "choose a port from 1024 on")
        elif str(port) in taken:
            report.error((kind, "port"), f"{port} is the port of {taken[str(port)]}", "choose another port")
        taken[str(port)] = f"[{kind}]"
