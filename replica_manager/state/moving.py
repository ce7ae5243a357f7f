"""Converts between state files and plain dumps of a service's data, using a temporary instance of its image.

A dump is a directory with `mariadb.sql` or `postgresql.sql`, `redis.rdb`, and `files/PATH` for each state directory
or file. A state file that does not exist is recorded as the empty file `files/PATH.absent`.
If mail or calls wait for delivery, or daemons have run, it also has `outside/`. Inputs are never modified, and an
output appears under its final name only when it is complete.
"""

import contextlib
import os
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path, PurePosixPath
from typing import Final, NamedTuple

from exec_wrapper.adapters.daemons.rules import key_of, read_life
from exec_wrapper.protocol.description import (
    CONTAINER_ROOT,
    DESCRIPTION_PATH,
    OUTSIDE_STORE,
    Description,
    StoreSpec,
    parse_description,
)
from exec_wrapper.protocol.http_messages import encode_request
from exec_wrapper.protocol.image_interface import ADAPTER_COMMAND, NOTES_LOGGER
from exec_wrapper.protocol.operator_requests import COMMAND, JOB, RESUME, SERVER, OperatorRequest
from exec_wrapper.protocol.outside_messages import read_status
from exec_wrapper.protocol.sql.requests import FINISH_UPGRADE
from exec_wrapper.stores.files.selection import SQLITE_SUFFIXES, Selection
from images.catalog import Catalog, Image
from images.releases import require_supported
from replica_manager.config.schema import Config
from replica_manager.records.state_files.fitting import require_service
from replica_manager.records.state_files.state_disk import OpenStateFile, StateFileWriter
from replica_manager.records.state_files.state_file import IMPORT_POINT, StateHead
from replica_manager.services.errors import InstanceFailed, ServiceError
from replica_manager.services.instance import Instance
from replica_manager.services.wrapper_client import WrapperClient
from replica_manager.state.loading import require_loads
from replica_manager.system.path_checks import raise_unless_absent
from replica_manager.system.required_mounts import require_mounted

DEFAULT_MIGRATION: Final = "migrate"
CONTAINER_MIGRATION: Final = "the container's migrations and entry point"
_MOUNT: Final = "/run/spare-moving"
_FOUND: Final = "/run/spare-found"
_OUTBOX_DIRECTORY: Final = "outside"
_ABSENT: Final = ".absent"
_START_TIMEOUT_S: Final = 24 * 3600.0
"""Generous, because starting the service restores the whole state, which may be large."""
_OUTPUT_LINES: Final = 12
_OPTIONS: Final = {"files": "--files", "redis": "--redis"}

Commands = Sequence[Sequence[str]]
"""Management commands from the service description, each a name followed by arguments."""


class Target(NamedTuple):
    """The state file to write, and the cell that will import it."""

    path: Path
    cell: str
    part_bytes_max: int

    @classmethod
    def of(cls, config: Config, path: Path) -> Target:
        """Return the target for a file that this cell will import."""
        return cls(path.absolute(), config.cell.name, config.limits.state_part_bytes_max)


class Mover:
    """Imports, migrates and dumps the state of the service in one image."""

    def __init__(self, catalog: Catalog, image: Image, tell: Callable[[str], None]) -> None:
        """Read the image's service description. `tell` receives progress lines.

        Raises:
            ServiceError: the image was not built from a service description, or the user is not root.
        """
        if not image.manifest.has_generic_adapter:
            hint = "For other services, use `spare state export` and `spare restore`."
            raise ServiceError(f"The image {image.image_id} was not built from a service description.", hint)
        self._catalog, self._image, self._tell = catalog, image, tell
        self.image_id = image.image_id
        with Instance(catalog, image) as instance:
            self.description = parse_description(instance.run(["cat", str(DESCRIPTION_PATH)]).stdout.decode())

    def import_site(self, sources: Mapping[str, Path], commands: Commands, target: Target) -> str:
        """Write a state file from the SQL dumps and directories in `sources`, and return its digest.

        Stores without a source keep the initial content from the image.
        """
        self.require_supported()
        self.require_commands(commands)
        binds = {path: f"{_MOUNT}/{name}" for name, path in sources.items()}
        if len(binds) < len(sources):
            raise ServiceError("One path is given for two stores.", "Give each state directory its own source.")
        for store in self.description.stores:
            if store.name in sources and _is_single_file(store):
                mounted = f"{binds.pop(sources[store.name])}/{Path(label(store)).name}"
                binds |= {path: mounted + suffix for suffix, path in _with_companions(sources[store.name]).items()}
        with _writer(target) as writer, Instance(self._catalog, self._image, binds=binds) as instance:
            for store in self.description.stores:
                self._tell(f"{label(store)}: {sources.get(store.name, 'not given; keeping the content of the image')}")
            if OUTSIDE_STORE in sources:
                self._tell(f"the outbox: {sources[OUTSIDE_STORE]}; a gateway will deliver what it contains")
            _run(instance, "Loading", "load", _MOUNT, tell=self._tell)
            return self._finish(instance, commands, writer, target, service_time_us=0)

    def migrate(self, state: Path, commands: Commands, target: Target) -> str:
        """Write the state that results from running `commands` once on the file `state`; return its digest."""
        self.require_supported()
        self.require_commands(commands)
        with _writer(target) as writer, self._instance_with(state, target.path.parent) as (instance, head, _):
            return self._finish(instance, commands, writer, target, head.service_time_us)

    def dump(self, state: Path, directory: Path) -> list[Path]:
        """Dump the state file `state` into the new `directory`, and return the path of each store."""
        require_absent(directory)
        with self._instance_with(state, directory.parent) as (instance, _, scratch):
            _run(instance, "Dumping", "dump", f"{_MOUNT}/stores", tell=self._tell)
            self._publish(scratch, directory)
        return self.dumped_paths(directory)

    def dumped_paths(self, directory: Path) -> list[Path]:
        """Return the path of each store in a dump."""
        paths = [directory / ordinary_path(store) for store in self.description.stores]
        return [*filter(os.path.lexists, paths), *directory.glob(_OUTBOX_DIRECTORY)]

    def dump_found(self, found: Path, directory: Path) -> str:
        """Dump files from a domain's disk, laid out as `offline.rescue` expects. Return their digest, if known."""
        with scratch_directory(directory.parent) as scratch:
            with Instance(self._catalog, self._image, binds={scratch: _MOUNT, found: _FOUND}) as instance:
                digest = _run(instance, "Dumping", "rescue", _FOUND, f"{_MOUNT}/stores", tell=self._tell).strip()
            self._publish(scratch, directory)
        return digest

    def _publish(self, scratch: Path, directory: Path) -> None:
        """Move what an instance has dumped to `scratch/stores` into the new `directory`."""
        complete = scratch / "complete"
        complete.mkdir(0o700)
        for store in self.description.stores:
            path = complete / ordinary_path(store)
            path.parent.mkdir(parents=True, exist_ok=True)
            dumped = scratch / "stores" / store.name
            if not _is_single_file(store):
                dumped.rename(path)
                continue
            for file in _with_companions(dumped / path.name).values():
                file.rename(path.with_name(file.name))
            if not os.path.lexists(path):
                Path(f"{path}{_ABSENT}").touch()
        if any((scratch / "stores").glob(f"{OUTSIDE_STORE}/*")):
            (scratch / "stores" / OUTSIDE_STORE).rename(complete / _OUTBOX_DIRECTORY)
        for gap in dump_gaps(complete / _OUTBOX_DIRECTORY, [daemon.name for daemon in self.description.daemons]):
            self._tell(f"warning: the dump lacks {gap}")
        _sync_tree(complete)
        require_absent(directory)
        complete.rename(directory)

    def default_commands(self) -> Commands:
        """Return the description's `migrate` command, if it has one."""
        return [[command.name] for command in self.description.commands if command.name == DEFAULT_MIGRATION]

    def require_supported(self) -> None:
        """Raise `ImageTooOld` if the image can only `dump`."""
        require_supported(self._image)

    def require_commands(self, commands: Commands) -> None:
        """Raise `ServiceError` unless the image has these commands."""
        known = [command.name for command in self.description.commands]
        for name, *_ in commands:
            if name not in known:
                hint = (
                    f"Its commands are: {', '.join(known) or 'none'}. Add a [[command]] to the description and rebuild."
                )
                raise ServiceError(f"The image {self.image_id} has no command {name!r}.", hint)

    @contextlib.contextmanager
    def _instance_with(self, state: Path, parent: Path) -> Iterator[tuple[Instance, StateHead, Path]]:
        """Yield an instance with the state loaded, the file's header, and a scratch directory mounted at `_MOUNT`."""
        with OpenStateFile(state) as opened, scratch_directory(parent) as scratch:
            found = opened.verify()
            require_service(found, str(state), self.description.name)
            with (scratch / "state").open("wb") as file:
                file.writelines(map(found.part, range(found.part_count)))
            with Instance(self._catalog, self._image, binds={scratch: _MOUNT}) as instance:
                self._tell(f"restoring the state in an instance of {self.image_id}")
                _run(instance, "Restoring the state", "set-state", f"{_MOUNT}/state", tell=self._tell)
                (scratch / "state").unlink()
                yield instance, found.head, scratch

    def _finish(
        self, instance: Instance, commands: Commands, writer: StateFileWriter, target: Target, service_time_us: int
    ) -> str:
        """Run the commands, start the service, and write its snapshot exactly as a replica would send it."""
        if self.description.container:
            self._tell(f"running {CONTAINER_MIGRATION}")
            _run(instance, "The migration", "migrate", tell=self._tell)
        for command in commands:
            self._tell(f"running {command[0]}")
            for line in _run(instance, f"The command {command[0]}", "run", *command, tell=self._tell).splitlines():
                self._tell(f"  {line}")
        self._tell("starting the service with the new state")
        wrapper = instance.start().connect(_START_TIMEOUT_S, part_bytes_max=target.part_bytes_max)
        if any(store.kind == "sql" for store in self.description.stores):
            self._finish_upgrade(wrapper)
        hello, now_us = wrapper.hello, time.time_ns() // 1000
        limits = (hello.state_format, target.part_bytes_max)
        writer.begin(StateHead(target.cell, hello.service, *limits, IMPORT_POINT, now_us, service_time_us))
        parts = wrapper.take_state()
        part = next(parts)
        for following in parts:
            writer.add(part, is_last=False)
            part = following
        writer.add(part, is_last=True)
        self._check_pages(wrapper, instance)
        instance.kill()
        writer.finish(self._require_loads)
        return writer.content_digest.hex()

    def _finish_upgrade(self, wrapper: WrapperClient) -> None:
        """Give a served database the latest revision."""
        reply = wrapper.execute(OperatorRequest(COMMAND, FINISH_UPGRADE).encode()).reply
        if not reply.startswith(b"HTTP/1.1 200 "):
            self._tell("warning: the database still has revision 1; the proxy logs what to do")

    def _require_loads(self, path: Path) -> None:
        self._tell("loading the state file into a fresh instance")
        with OpenStateFile(path) as file, Instance(self._catalog, self._image) as instance:
            state = file.verify()
            wrapper = instance.start().connect(_START_TIMEOUT_S, part_bytes_max=state.head.part_bytes_max)
            try:
                require_loads(wrapper, state)
            except InstanceFailed as error:
                hint = "No file was written. Rebuild the image with this release, and see docs/serve/move-data.md."
                raise ServiceError(f"The new state does not load into a fresh instance. {error}", hint) from error

    def _check_pages(self, wrapper: WrapperClient, instance: Instance) -> None:
        """Request the warm-up pages as a sanity check. Their writes are discarded with the instance."""
        if self.description.keeps_server:  # It was stopped for the upgrade, and stays so until it is resumed (J5).
            wrapper.execute(OperatorRequest(JOB, SERVER, [RESUME]).encode())
        for request in self.description.warm_up:
            reply = wrapper.execute(encode_request(request, self.description.host)).reply
            if read_status(reply) is not None:
                self._tell(f"  {request.method} {request.path}: not checked, because it waits for an outside call")
                continue
            status = int(reply.split(None, 2)[1])
            self._tell(f"  {request.method} {request.path}: {status}")
            if status >= 500:
                message = f"With the new state, the service answers {request.path} with status {status}."
                raise ServiceError(message, "A migration may be missing. The log ends:\n" + _tail(instance.console()))


def find_sources(
    description: Description,
    directory: Path | None,
    sql: Sequence[str],
    files: Sequence[str],
    redis: Sequence[str] = (),
) -> dict[str, Path]:
    """Return the source path for each store that has one, by store name.

    Args:
        directory: a dump directory. It must contain every store that `sql` and `files` do not cover.
        sql: SQL dumps, as `FILE` or `KIND=FILE`.
        files: directories, as `DIR` or `PATH=DIR`, where `PATH` is a state directory or a suffix of one.
        redis: an RDB file. A dump directory may lack one, because it may be older than the service's `[redis]`.

    Raises:
        ServiceError: a source is missing, or does not match exactly one store.
    """
    sources: dict[str, Path] = {}
    for option, values in (("--sql", sql), ("--files", files), ("--redis", redis)):
        stores = [store for store in description.stores if _OPTIONS.get(store.kind, "--sql") == option]
        for value in values:
            store, path = _assign(option, value, stores)
            if sources.setdefault(store.name, path) != path:
                raise ServiceError(f"{label(store)} is given twice.")
    for store in description.stores:
        if directory is not None and (store.kind != "redis" or (directory / ordinary_path(store)).exists()):
            sources.setdefault(store.name, directory / ordinary_path(store))
        source = sources.get(store.name)
        if source is not None and not _fits(source, store):
            kind = "directory" if _holds_files(store) and not _is_single_file(store) else "file"
            raise ServiceError(f"{source} is not a {kind}.", f"It should hold the content of {label(store)}.")
    if directory is not None and (directory / _OUTBOX_DIRECTORY).is_dir():
        sources[OUTSIDE_STORE] = directory / _OUTBOX_DIRECTORY
    return {name: path.resolve() for name, path in sources.items()}


def dump_gaps(records: Path, described: Sequence[str]) -> list[str]:
    """Return what a dump may lack. The `described` daemons of a kept server have no records of their own (J8)."""
    names, gaps = running_daemons(records), []
    if SERVER in names:
        names = list(described)
        gaps.append("whatever the running server had only in its memory")
    if names:
        gaps.append(f"any job that a running daemon had in hand: {', '.join(names)}")
    return gaps


def running_daemons(records: Path) -> list[str]:
    """Return the daemons that were running, according to the directory `outside` of a dump."""
    names = []
    for path in filter(Path.is_file, sorted(records.glob(key_of("*")))):
        name = path.name.removeprefix(key_of(""))
        with contextlib.suppress(ValueError, TypeError, KeyError):  # A damaged record must not prevent a rescue.
            names += [name] * bool(read_life({path.name: path.read_bytes()}, name).history)
    return names


def label(store: StoreSpec) -> str:
    """Return a store's name for operators: its path as the service sees it, or the kind of its database."""
    if not _holds_files(store):
        return store.kind
    path = str(store.options["path"])
    # A volume is named after its inner path. A service without a container may have state below that root too.
    return path if store.name == path.strip("/").replace("/", "-") else path.removeprefix(CONTAINER_ROOT)


def state_paths(description: Description) -> list[str]:
    """Return the guest's paths of the state directories, the state files, and SQLite's files beside those."""
    return [path for store in filter(_holds_files, description.stores) for path in Selection(store.options).tops()]


def ordinary_path(store: StoreSpec) -> Path:
    """Return a store's path within a dump directory."""
    if _holds_files(store):
        return Path("files", label(store).lstrip("/"))
    return Path(f"{store.name}.{'rdb' if store.kind == 'redis' else 'sql'}")


def require_absent(path: Path) -> None:
    """Raise `ServiceError` unless `path` can be created."""
    if os.path.lexists(path):
        raise ServiceError(f"{path} already exists; nothing was written.", "Choose another name.")
    if not path.parent.is_dir():
        raise ServiceError(f"The directory {path.parent} does not exist.", "Create it first.")


@contextlib.contextmanager
def scratch_directory(parent: Path) -> Iterator[Path]:
    """Yield a private temporary directory under `parent`, on the same disk as the output."""
    with tempfile.TemporaryDirectory(prefix=".spare-moving-", dir=parent) as name:
        yield Path(name).absolute()


def _assign(option: str, value: str, stores: Sequence[StoreSpec]) -> tuple[StoreSpec, Path]:
    """Return the store and the path for an option's value, `STORE=PATH` or `PATH`.

    `STORE` is the end of a store's label. A plain path names the only store, or else the one that ends like it.
    """
    wanted, separator, path = ("", "", value) if os.path.lexists(value) else value.partition("=")
    if not separator:
        wanted, path = Path(value).resolve().name, value
    ending = PurePosixPath(wanted).parts
    matches = [store for store in stores if ending and PurePosixPath(label(store)).parts[-len(ending) :] == ending]
    if not separator and len(stores) == 1:
        matches = list(stores)
    if len(matches) != 1:
        choices = ", ".join(f"{option} {label(store)}={path}" for store in stores)
        hint = f"Use one of: {choices}" if stores else f"The service has no store that takes {option}."
        raise ServiceError(f"{option} {value} does not name exactly one store.", hint)
    return matches[0], named_source(option, path)


def named_source(option: str, path: str) -> Path:
    """Return the path in an option's value. An empty one would mean the working directory, which has the keys."""
    if not path:
        raise ServiceError(f"The path in {option} is empty.", "For the working directory, write a dot.")
    require_mounted(Path(path))
    return Path(path)


def _holds_files(store: StoreSpec) -> bool:
    return store.kind == "files"


def _is_single_file(store: StoreSpec) -> bool:
    return bool(store.options.get("is_file"))


def _fits(source: Path, store: StoreSpec) -> bool:
    if _is_single_file(store):
        return source.is_file() or Path(f"{source}{_ABSENT}").is_file()
    # An SQL dump may be a directory too: `pg_dump --format=directory` writes one.
    return source.is_dir() or (source.is_file() and not _holds_files(store))


def _with_companions(file: Path) -> dict[str, Path]:
    """Return a state file and the files beside it that belong to it, by suffix, as far as they exist."""
    paths = {suffix: Path(f"{file}{suffix}") for suffix in ("", _ABSENT, *SQLITE_SUFFIXES)}
    return {suffix: path for suffix, path in paths.items() if os.path.lexists(path)}


@contextlib.contextmanager
def _writer(target: Target) -> Iterator[StateFileWriter]:
    require_absent(target.path)
    with contextlib.closing(StateFileWriter(target.path, may_overwrite=False)) as writer:
        yield writer


def _run(
    instance: Instance,
    what: str,
    *arguments: str,
    tell: Callable[[str], None] = lambda _note: None,
) -> str:
    """Run an offline operation of the adapter; return its standard output. `tell` receives the notes about a dump."""
    done = instance.run([*ADAPTER_COMMAND, *arguments], check=False, timeout_s=None)
    output, log = (_printable(stream) for stream in (done.stdout, done.stderr))
    for note in _lines_after(f"{NOTES_LOGGER}: ", log):
        tell(f"  note: {note.replace(f' {CONTAINER_ROOT}/', ' /')}")
    if done.returncode:
        causes, hints = _lines_after("E: ", log), _lines_after("hint: ", log)
        cause = causes[-1] if causes else f"exit code {done.returncode}"
        shows_output = arguments[0] in ("run", "migrate") or not causes
        hint = hints[-1] if hints else "docs/reference/databases.md lists what a state can hold."
        raise ServiceError(
            f"{what} failed: {cause}", f"The output ends:\n{_tail(output + log)}" if shows_output else hint
        )
    return output


def _lines_after(prefix: str, log: str) -> list[str]:
    return [line.removeprefix(prefix) for line in log.splitlines() if line.startswith(prefix)]


def _printable(data: bytes) -> str:
    return "".join(char for char in data.decode(errors="replace") if char.isprintable() or char in "\n\t")


def _tail(text: str) -> str:
    return "\n".join(_printable(text.encode()).splitlines()[-_OUTPUT_LINES:])


def _sync_tree(root: Path) -> None:
    """Sync a directory tree to disk, because the operator may delete the cell as soon as the dump is reported."""
    for directory, _, names in os.walk(root, onerror=raise_unless_absent):
        for path in (Path(directory), *(Path(directory, name) for name in names)):
            if not path.is_symlink():
                descriptor = os.open(path, os.O_RDONLY)
                try:
                    os.fsync(descriptor)
                finally:
                    os.close(descriptor)
