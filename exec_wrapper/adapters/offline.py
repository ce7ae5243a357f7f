"""Operations on a service outside a cell: its initial setup, and state changes in a temporary instance.

Each operation starts the databases, works on the durable state, and stops them again.
"""

from contextlib import closing, contextmanager
from pathlib import Path
from typing import Iterator, Sequence, Tuple

from exec_wrapper.adapters.adapter import make_state
from exec_wrapper.adapters.description import Description
from exec_wrapper.adapters.errors import StartFailed
from exec_wrapper.adapters.processes import spawn
from exec_wrapper.adapters.service import Service
from exec_wrapper.adapters.stores.service_state import ServiceState
from exec_wrapper.errors import UsageError

_PART_BYTES = 1 << 20


def set_up(description: Description) -> None:
    """Run the setup steps, and save the resulting content of the stores as the initial state."""
    with closing(Service(description)) as service, closing(make_state(description)) as state:
        for step in description.steps_before_start:
            service.run_step(step)
        service.start_databases()
        service.start_application()
        for step in description.steps_after_start:
            service.run_step(step)
        service.stop_application()
        state.open()


def set_state(description: Description, file: Path, point: int) -> None:
    """Replace the state with the snapshot in `file`, which holds the concatenated parts."""
    with _opened(description) as (_, state), file.open("rb") as stream:
        state.set_state(point, iter(lambda: stream.read(_PART_BYTES), b""))


def snapshot_records(description: Description, file: Path) -> None:
    """Write a snapshot to `file`, as concatenated parts."""
    with _opened(description) as (_, state), file.open("wb") as stream:
        stream.writelines(state.take_state(_PART_BYTES))


def dump(description: Description, directory: Path) -> None:
    """Write each store to `directory` under the store's name, as an SQL dump or a directory."""
    directory.mkdir(parents=True, exist_ok=True)
    with _opened(description) as (_, state):
        for name, store in state.stores.items():
            store.dump(directory / name)


def load(description: Description, directory: Path) -> None:
    """Replace each store for which `directory` has an entry, as `dump` writes it."""
    with _opened(description) as (_, state):
        names = sorted(path.name for path in directory.iterdir())
        if not names or not set(names) <= set(state.stores):
            raise UsageError(
                "%s contains %s, but its entries must be named after the stores %s"
                % (directory, names, sorted(state.stores))
            )
        for name in names:
            state.stores[name].load(directory / name)
        state.adopt(state.cursor())


def run_command(description: Description, name: str, arguments: Sequence[str]) -> None:
    """Run a management command without capture, so that it may change the schema. Save the state if it succeeds."""
    command = next((command for command in description.commands if command.name == name), None)
    if command is None:
        raise UsageError("the service has no command %r" % name)
    with _opened(description) as (service, state):
        for store in state.stores.values():
            store.close()
        service.start_application()
        environment = {**description.environment, **command.environment}
        line = [*command.command, *arguments]
        status = spawn(line, command.user, environment, command.working_directory, stdin=None, stdout=None).wait()
        service.stop_application()
        for store in state.stores.values():
            store.open()
        if status != 0:
            raise StartFailed("command %r failed with status %d; the state is unchanged" % (name, status))
        state.adopt(state.cursor())


@contextmanager
def _opened(description: Description) -> Iterator[Tuple[Service, ServiceState]]:
    with closing(Service(description)) as service, closing(make_state(description)) as state:
        service.start_databases()
        state.open()
        yield service, state
