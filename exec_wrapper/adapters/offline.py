"""Operations on a service outside a cell: its initial setup, and state changes in a temporary instance.

Each operation starts the databases, works on the durable state, and stops them again. No mail or outside call becomes
part of the state. Nothing listens for SMTP or HTTP, so the service learns that these have failed.
"""

import hashlib
import logging
import shutil
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import cast

from exec_wrapper.adapters.container.preparation import find_leftovers, finish_tree
from exec_wrapper.adapters.container.tree import Tree
from exec_wrapper.adapters.cycle_counter import hide_cycle_counter
from exec_wrapper.adapters.daemons.parking import find_lasting, make_entry_file, park, remove_entry_file
from exec_wrapper.adapters.errors import StartFailed
from exec_wrapper.adapters.go.preparation import prepare_programs
from exec_wrapper.adapters.http.first_start import await_end_of_start, for_second_start, require_second_start
from exec_wrapper.adapters.http.service import Service
from exec_wrapper.adapters.outside.keeper import abandon_parked
from exec_wrapper.adapters.outside.mail import speak_sendmail
from exec_wrapper.adapters.outside.sendmail_program import SOCKET_NAME
from exec_wrapper.adapters.outside.terminator import Terminator
from exec_wrapper.adapters.state import make_state
from exec_wrapper.errors import UsageError
from exec_wrapper.protocol.description import OUTSIDE_STORE, Description, live_directories
from exec_wrapper.protocol.image_interface import NOTES_LOGGER
from exec_wrapper.protocol.outside_messages import ITEM_BYTES_MAX
from exec_wrapper.stores.fields import pack_fields
from exec_wrapper.stores.files.store import FileStore
from exec_wrapper.stores.live_copies import LATEST_MARK_FILE
from exec_wrapper.stores.migration_mark import MigrationMark
from exec_wrapper.stores.service_encoding import state_fields
from exec_wrapper.stores.service_state import JOURNAL, ServiceState
from exec_wrapper.stores.sql_records import OutdatedDatabase
from exec_wrapper.stores.sql_servers import replace_template
from exec_wrapper.stores.store import DatabaseStore, ResumableStore

STORES = "stores"
_PART_BYTES = 1 << 20
_logger = logging.getLogger(__name__)
_notes = logging.getLogger(NOTES_LOGGER)


def set_up(description: Description) -> Description:
    """Run the setup steps, and save the resulting content of the stores as the initial state.

    Returns the description with what the setup has learned about its programs.
    """
    started_s = time.time()
    with (
        _discarding_mail(description),
        closing(Service(description)) as service,
        closing(make_state(description)) as state,
    ):
        service.require_supported_server(is_running=False)
        for step in description.steps_before_start:
            service.run_step(step)
        service.start_databases()
        for spec in description.stores:
            if spec.kind == "sql":  # The steps' objects must already get agreed ids.
                state.stores[spec.name].open()
        for step in description.steps_before_application:
            service.run_step(step)
        service.migrate()
        if service.container:
            make_entry_file(description, "all")
            service.shim.list_launches()
        service.start_application()
        service.require_supported_server(is_running=True)
        go_servers = service.go_servers()
        for step in description.steps_after_start:
            service.run_step(step)
        await_end_of_start(description, service)
        leftovers = find_leftovers(service.container, started_s) if service.container else []
        if not service.container:
            service.stop_application()
        else:
            lasting = find_lasting(description, service.container, service.tag, service.stop_application)
            description = finish_tree(service.container, description, leftovers, lasting)
            remove_entry_file(description, "all")
        description = prepare_programs(description, go_servers, service.launcher.program)
        if description.container:
            hide_cycle_counter(Tree(description.container.root))
        _refuse_linked_files(description)
        state.open()
        has_database = any(isinstance(store, ResumableStore) for store in state.stores.values())
    if description.http_address:
        _check_second_start(for_second_start(description, time.time() - started_s))
    if has_database or description.http_address:
        # Domains resume from these files. Rebuilding them drops whatever the steps have left that is not in the state.
        with closing(Service(description)) as service, closing(make_state(description, is_resumable=True)) as state:
            state.start(service)
    return description


def _check_second_start(description: Description) -> None:
    """Run the application without capture. The next opening of the state drops what it has written."""
    with _discarding_mail(description), _opened(description) as (service, state):
        for store in state.stores.values():
            store.close()
        parked = park(description, service.shim)
        require_second_start(description, service)
        service.stop_application()
        for index in range(len(parked)):
            remove_entry_file(description, index)
        if service.container:
            service.container.kill_all()
            service.container.remove_leftovers()


def _refuse_linked_files(description: Description) -> None:
    """Refuse a state file that is a link. A store would replicate only the link, and miss every write to the file."""
    for path in (Path(spec.options["path"]) for spec in description.stores if spec.options.get("is_file")):
        if path.is_symlink():
            raise UsageError(f"the state file {path} is a link; name its target, {path.resolve()}, in `state`")


def set_state(description: Description, file: Path, point: int) -> None:
    """Replace the state with the snapshot in `file`, which holds the concatenated parts."""
    with _opened(description) as (_, state), file.open("rb") as stream:
        narrowed = [spec.name for spec in description.stores if spec.options.get("exclude")]
        for name in narrowed:
            cast(FileStore, state.stores[name]).drops_excluded = True
        state.set_state(point, iter(lambda: stream.read(_PART_BYTES), b""))
        if narrowed:
            state.adopt(point)  # The journal still has the excluded paths.


def snapshot_records(description: Description, file: Path) -> None:
    """Write a snapshot to `file`, as concatenated parts."""
    with _opened(description) as (_, state), file.open("wb") as stream:
        stream.writelines(state.take_state(_PART_BYTES))


def dump(description: Description, directory: Path) -> None:
    """Write each store to `directory` under the store's name, as an SQL dump or a directory."""
    directory.mkdir(parents=True, exist_ok=True)
    with _opened(description) as (_, state):
        _abandon_parked(state)
        for name, store in state.stores.items():
            store.dump(directory / name)


def rescue(description: Description, found: Path, directory: Path) -> None:
    """Like `dump`, for the files that were `found` on the disk of a domain. Print a digest of the content if possible.

    `found` has either each store's own directory under the store's name, or only the journal. A store's directory is
    read by its database server or as plain files, and not by the code that applies updates and loads snapshots.
    """
    directory.mkdir(parents=True, exist_ok=True)
    with closing(Service(description)) as service, closing(make_state(description)) as state:
        _name_writer(service, state)
        if (found / JOURNAL).exists():
            shutil.copyfile(found / JOURNAL, Path(description.state_directory, JOURNAL))
            service.start_databases()
            state.open()
        else:
            for name, live in live_directories(description).items():
                if isinstance(state.stores[name], DatabaseStore):
                    replace_template(live, found / STORES / name)
                else:
                    state.stores[name].load(found / STORES / name)
            service.start_databases()
            _redo_undone(state, live_directories(description))
        for name, store in state.stores.items():
            store.dump(directory / name)
        digest = hashlib.sha256()
        try:
            for store in state.stores.values():
                store.close()
                store.open()
            for field in state_fields(state.stores):
                digest.update(pack_fields([field]))
        except Exception:
            _logger.exception("cannot compute the digest of the state")
        else:
            sys.stdout.write(digest.hexdigest() + "\n")
            _complete_dump(state, directory)


def _redo_undone(state: ServiceState, directories: Mapping[str, Path]) -> None:
    """Bring back the changes that a start has undone, if the domain stopped before it had received them again."""
    for name, store in state.stores.items():
        if isinstance(store, ResumableStore) and (file := directories[name] / LATEST_MARK_FILE).exists():
            try:
                with suppress(OutdatedDatabase):
                    store.resume(file.read_text(), None)
            except Exception:  # noqa: BLE001 - the rest of the data must not be lost to a defect of a store
                _notes.exception("the dump of %s may lack the last writes before the domain's latest start", name)


def _complete_dump(state: ServiceState, directory: Path) -> None:
    """If a request waits for an effect, its changes are only in its record. Replace the dump by one that has them."""
    complete = directory.with_name(directory.name + ".complete")
    try:
        changed = state.stores if _abandon_parked(state) else [OUTSIDE_STORE]
        complete.mkdir()
        for name in changed:
            state.stores[name].dump(complete / name)
    except Exception:  # noqa: BLE001 - as above; importing the first dump tries again
        _notes.exception("the dump lacks the changes of any request that was waiting for an outside call")
        return
    for name in changed:
        (directory / name).rename(complete / (name + ".earlier"))
        (complete / name).rename(directory / name)
    shutil.rmtree(complete)


def load(description: Description, directory: Path) -> None:
    """Replace each store for which `directory` has an entry, as `dump` writes it."""
    with _opened(description) as (service, state):
        _name_writer(service, state)
        names = sorted(path.name for path in directory.iterdir())
        if not names or not set(names) <= set(state.stores):
            raise UsageError(
                f"{directory} contains {names}, but its entries must be named after the stores {sorted(state.stores)}"
            )
        _abandon_parked(state)
        for name in names:
            state.stores[name].load(directory / name)
        _abandon_parked(state)  # Those of a rescue that could not do this.
        state.adopt(state.cursor())


def run_command(description: Description, name: str, arguments: Sequence[str]) -> None:
    """Run a management command without capture, so that it may change the schema. Save the state if it succeeds."""
    command = next((command for command in description.commands if command.name == name), None)
    if command is None:
        raise UsageError(f"the service has no command {name!r}")
    with _without_capture(description) as (service, _):
        service.start_application()
        status = service.spawn(command, arguments, stdin=None, stdout=None).wait()
        if status != 0:
            raise StartFailed(f"command {name!r} failed with status {status}; the state is unchanged")


def migrate(description: Description) -> None:
    """Run a container's `migrate` commands, start its entry point, and save what they have written."""
    if description.container is None:
        raise UsageError("the service has no container; use the action `run`")
    with _without_capture(description) as (service, state):
        service.migrate()
        service.start_application()
        cast(MigrationMark, state.stores[MigrationMark.name]).renew()


@contextmanager
def _without_capture(description: Description) -> Iterator[tuple[Service, ServiceState]]:
    """If the block succeeds, stop the application, and make the content of the stores the state."""
    with _discarding_mail(description), _opened(description) as (service, state):
        _abandon_parked(state)
        for store in state.stores.values():
            store.close()
        container, started_s = service.container, time.time()
        yield service, state
        await_end_of_start(description, service)
        leftovers = find_leftovers(container, started_s) if container else []
        service.stop_application()
        if container:
            container.kill_all()
            container.view.check_volumes()
            for inner in leftovers:
                container.tree.remove(inner)
        for store in state.stores.values():
            store.open()
        state.adopt(state.cursor())


def _name_writer(service: Service, state: ServiceState) -> None:
    """Have the file stores give their files to the container's user, even in a volume that belongs to root."""
    for name, store in state.stores.items():
        if service.container and isinstance(store, FileStore) and name != OUTSIDE_STORE:
            account = service.container.tree.account(service.container.spec.user)
            store.writer = (account.user_id, account.group_id) if account.user_id else None


def _abandon_parked(state: ServiceState) -> bool:
    """Abandon the requests that wait for an outside call. Return whether the service's stores may have changed."""
    effect = abandon_parked(state.stores)
    if effect:
        _notes.warning("abandoned a request whose call %s may have been made; its earlier changes are kept", effect)
    return bool(effect)


def _discarding_mail(description: Description) -> "closing[Terminator]":
    """Let `sendmail` succeed, because installers and migrations may stop if it fails. Report each mail."""

    def discard(_sender: str, recipients: Sequence[str], _message: bytes) -> None:
        shown = "".join(filter(str.isprintable, ", ".join(recipients)))[:200] or "no recipient"
        _notes.warning("discarded a mail to %s: only a cell can send mail", shown)  # The image builder matches this.

    path = Path(description.run_directory, SOCKET_NAME)
    return closing(Terminator({path: lambda stream, _: speak_sendmail(stream, discard, ITEM_BYTES_MAX)}, {}, ""))


@contextmanager
def _opened(description: Description) -> Iterator[tuple[Service, ServiceState]]:
    with closing(Service(description)) as service, closing(make_state(description)) as state:
        service.start_databases()
        state.open()
        yield service, state
