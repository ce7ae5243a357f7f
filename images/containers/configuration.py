"""An image's configuration, and how it combines with a service description.

Source: OCI Image Format Specification, "Image Configuration"; the options of `docker run`.
"""

import posixpath
import re
import signal
from collections.abc import Iterable, Iterator
from pathlib import PurePosixPath
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from exec_wrapper.protocol.image_interface import PHP_SESSIONS
from images.container_root import USER_COUNT
from images.errors import RecipeInvalid
from images.input_limits import load_json
from images.services.schema import Account, Argument, Container, Daemon, GuestPath, ServiceDescription, may_exclude_from

DEFAULT_PATH: Final = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
_TLS_PORTS: Final = (443, 8443)
_DISPOSABLE: Final = ("/dev", "/proc", "/run", "/sys", "/tmp", "/var/log", "/var/run", "/var/tmp")  # noqa: S108
"""Images declare volumes in these for speed, or to share them. They hold no state."""
_RESERVED: Final = ("/etc/spare", "/opt/spare", "/usr/bin", "/usr/lib", "/usr/local/lib")


class Configuration(msgspec.Struct, frozen=True):
    """How an image wants to be run. Its author has chosen every value."""

    entrypoint: list[str] = []
    command: list[str] = []
    user: str = ""
    environment: dict[str, str] = {}
    directory: str = "/"
    ports: list[int] = []
    """Only those for TCP."""
    volumes: list[str] = []
    stop_signal: str = ""


class _Parameters(msgspec.Struct, frozen=True, rename="pascal"):
    entrypoint: list[Argument] | None = None
    cmd: list[Argument] | None = None
    user: str | None = None
    env: list[Argument] | None = None
    working_dir: Argument | None = None
    exposed_ports: dict[str, Any] | None = None
    volumes: dict[str, Any] | None = None
    stop_signal: str | None = None


class _Document(msgspec.Struct, frozen=True):
    architecture: str = ""
    os: str = ""
    config: _Parameters | None = None


def parse_configuration(encoded: bytes) -> Configuration:
    """Parse the output of `skopeo inspect --config`.

    Raises:
        RecipeInvalid: it is malformed, or the image is for another platform.
    """
    try:
        document = load_json(encoded, _Document)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise RecipeInvalid(f"The container image's configuration is invalid: {error}.", "Build it again.") from error
    if (platform := f"{document.os}/{document.architecture}") != "linux/amd64":
        message = f"The container image is for {platform[:40]!r}, but domains run linux/amd64."
        raise RecipeInvalid(message, "Pull or build it with --platform linux/amd64.")
    given = document.config or _Parameters()
    variables = (entry.partition("=") for entry in given.env or ())
    ports = (re.fullmatch(r"([0-9]{1,5})(/tcp)?", port.lower()) for port in given.exposed_ports or ())
    return Configuration(
        entrypoint=given.entrypoint or [],
        command=given.cmd or [],
        user=given.user or "",
        environment={name: value for name, equals, value in variables if name and equals},
        directory=_absolute(given.working_dir or "/"),
        ports=sorted({int(port[1]) for port in ports if port and 0 < int(port[1]) < 65536}),
        volumes=sorted(set(map(_absolute, given.volumes or ()))),
        stop_signal=given.stop_signal or "",
    )


def command_line(container: Container, config: Configuration) -> tuple[list[str], list[str]]:
    """Return the entry point and the command. As in Docker, overriding the entry point drops the image's command.

    The entry point `[""]` means that there is none.
    """
    entrypoint = config.entrypoint if container.entrypoint is None else container.entrypoint
    default = config.command if container.entrypoint is None else []
    return [] if entrypoint == [""] else entrypoint, default if container.command is None else container.command


def resolve(service: ServiceDescription, config: Configuration) -> ServiceDescription:
    """Return the description with all that it leaves to its image filled in. Doing so again changes nothing.

    Raises:
        RecipeInvalid: a value of the image is missing or unusable, and the description does not override it.
    """
    given = service.container
    assert given is not None
    entrypoint, command = command_line(given, config)
    if not any([*entrypoint, *command][:1]):
        raise _unusable("has no command", "command")
    container = replace(
        given,
        entrypoint=entrypoint,
        command=command,
        user=_user(given.user or config.user.removesuffix(":") or "0"),
        directory=given.directory or config.directory,
        port=given.port or _port(config.ports),
        stop_signal=_signal(given.stop_signal or config.stop_signal or "SIGTERM"),
    )
    inherited = {name: value for name, value in config.environment.items() if name not in service.secret_environment}
    volumes = config.volumes if given.volumes is None else given.volumes
    if given.volumes is None and "PHP_INI_DIR" in config.environment:
        volumes = [*volumes, PHP_SESSIONS]
    state = _outermost([*service.state, *_volumes(path for path in volumes if path not in service.state_exclude)])
    excluded = [path for path in service.state_exclude if path.startswith(tuple(f"{top}/" for top in state))]
    excluded_volumes = [path for path in service.state_exclude if path not in excluded]
    for pattern in excluded_volumes:
        if lost := [path for path in state if may_exclude_from(pattern, path)]:
            message = f"{pattern} in `state_exclude` overlaps {lost[0]}, which is replicated."
            raise RecipeInvalid(message, "Begin it with that directory and a slash, or name a path outside it.")
    for pattern in excluded:
        covered = "[^/]*".join(map(re.escape, pattern.split("*"))) + "/"
        if lost := [path for path in service.state if re.match(covered, path + "/")]:
            message = f"`state` has {lost[0]}, but {pattern} in `state_exclude` would keep it from being replicated."
            raise RecipeInvalid(message, "Exclude only the paths beside it.")
    # Docker creates the directory of every volume, so it is needed even if it is not a store.
    others = [path for path in volumes if path not in (*state, *_DISPOSABLE) and _is_valid(path, GuestPath)]
    container = replace(container, writable=sorted({*given.writable, *others}), volumes=excluded_volumes)
    return replace(
        service,
        container=container,
        environment={"PATH": DEFAULT_PATH, **inherited, **service.environment},
        state=state,
        daemon=[_daemon(daemon, container, config) for daemon in service.daemon],
    )


def _daemon(daemon: Daemon, container: Container, config: Configuration) -> Daemon:
    if not daemon.entrypoint:
        return daemon
    entrypoint, default = command_line(Container() if daemon.entrypoint == "image" else container, config)
    line = [*entrypoint, *(daemon.command or default)]
    if not any(line[:1]):
        raise RecipeInvalid(f"The daemon {daemon.name} has no command.", "Set `command` under its [[daemon]].")
    return replace(daemon, command=line, entrypoint=False)


def signal_name(text: str) -> str | None:
    """Return the name of a signal that is written as `SIGQUIT`, `quit` or `3`; None if there is no such signal."""
    for known in signal.Signals:
        if text.upper() in (known.name, known.name.removeprefix("SIG"), str(known.value)):
            return known.name
    return None


def _signal(text: str) -> str:
    if (name := signal_name(text)) is None:
        raise _unusable(f"has the unknown stop signal {text[:40]!r}", "stop_signal")
    return name


def _user(user: str) -> str:
    if not _is_valid(user, Account) or any(part.isdigit() and int(part) >= USER_COUNT for part in user.split(":")):
        raise _unusable(f"runs as {user[:70]!r}, which is neither a name nor an id below {USER_COUNT}", "user")
    return user


def _port(exposed: list[int]) -> int:
    ports = [port for port in exposed if port not in _TLS_PORTS]
    if len(ports) != 1:
        listed = ", ".join(map(str, exposed[:20])) or "none"
        raise _unusable(f"does not say on which port it speaks plain HTTP (it exposes {listed})", "port")
    return ports[0]


def _volumes(paths: Iterable[str]) -> Iterator[str]:
    for path in paths:
        if path.startswith(("/tmp/", "/var/tmp/")):  # noqa: S108 - in the guest
            message = f"The container has the volume {path[:200]!r}, in a directory that a recovery empties."
            raise RecipeInvalid(message, "Add it to `state_exclude` if it may be lost, or move its data elsewhere.")
        if any(map(PurePosixPath(path).is_relative_to, _DISPOSABLE)):
            continue
        if not _is_valid(path, GuestPath) or any(PurePosixPath(own).is_relative_to(path) for own in _RESERVED):
            raise _unusable(f"has the volume {path[:200]!r}, which cannot be replicated", "volumes")
        yield path


def _outermost(paths: list[str]) -> list[str]:
    """Return the paths that are not inside another one. Refuse two whose stores would have the same name."""
    unique = dict.fromkeys(paths)
    by_store: dict[str, str] = {}
    for path in unique:
        is_inner = any(str(parent) in unique for parent in PurePosixPath(path).parents)
        if not is_inner and (other := by_store.setdefault(path.replace("/", "-"), path)) != path:
            raise _unusable(f"has the volumes {other} and {path}, which map to the same store name", "volumes")
    return list(by_store.values())


def _absolute(path: str) -> str:
    return posixpath.normpath("/" + path.lstrip("/"))


def _is_valid(value: str, wanted: Any) -> bool:
    try:
        msgspec.convert(value, wanted)
    except msgspec.ValidationError:
        return False
    return True


def _unusable(problem: str, key: str) -> RecipeInvalid:
    return RecipeInvalid(f"The container {problem}.", f"Set `{key}` under [container].")
