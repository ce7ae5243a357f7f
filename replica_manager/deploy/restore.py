"""Creates a cell from a state file, a directory of backups or the backup repository."""

import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from replica_manager.admin.hostile_text import safe_text
from replica_manager.admin.local_catalog import local_catalog
from replica_manager.config.schema import Config
from replica_manager.deploy.archive import state_until
from replica_manager.deploy.import_state import read_import
from replica_manager.deploy.interface import Deployment, Operator
from replica_manager.deploy.last_writes import replace_state
from replica_manager.hypervisor.boot_image import runs_command
from replica_manager.records.state_files.errors import StateUnfit
from replica_manager.records.state_files.fitting import ImportedState, clock_warning
from replica_manager.records.state_files.state_disk import OpenStateFile, copy_state_file
from replica_manager.records.state_files.state_file import StateHead, read_summary
from replica_manager.state.backups.catalog import Target, moment_text
from replica_manager.state.backups.directory import newest_backup
from replica_manager.state.loading import image_ids
from replica_manager.state.standby.roles import require_unpaired


class Source(NamedTuple):
    """Which state to restore."""

    path: Path | None
    """A state file, or a directory whose newest backup is meant. None means the repository."""
    digest: str = ""
    """The digest that the state must have, if any."""
    until: Target | None = None
    timeline: str = ""
    images: Path | None = None
    """The catalog with the image that applies archived updates, if it is not the cell's."""
    accepts_loss: bool = False
    """Whether to go on if that image refuses an archived request."""


def restore(deployment: Deployment, source: Source, *, fresh: bool) -> bool:
    """Replace the cell's state. Return the result of `Deployment.replace_state`."""
    config, operator = deployment.config, deployment.operator
    require_unpaired(config)
    if source.path is None:
        deployment.replaces_state(fresh=fresh)  # before the replay, which may take long
    with _checked_state(config, operator, source) as state:
        operator.note(_examine(state.path, config))
        step = f"start it from {state.path.name}, without the writes since then"
        is_healthy = replace_state(deployment, state, step, fresh=fresh, needs_archive=source.path is None)
    if not operator.dry_run:
        operator.show(f"cell {config.cell.name} is restored from {state.path.name}\ndigest {state.digest}")
    return is_healthy


def restore_to_file(config: Config, operator: Operator, source: Source, file: Path) -> None:
    """Write the state to a new file, and leave the cell alone."""
    with _checked_state(config, operator, source) as state:
        if not operator.dry_run:
            copy_state_file(state.path, file)
    operator.show(f"{'would write' if operator.dry_run else 'wrote'} {file}")


@contextmanager
def _checked_state(config: Config, operator: Operator, source: Source) -> Iterator[ImportedState]:
    if source.path is None:
        report, note = operator.progress(), operator.note
        with state_until(
            config, source.until, source.timeline, source.images, report, note, accepts_loss=source.accepts_loss
        ) as file:
            yield read_import(config, file, source.digest, lambda _: None)
    else:
        file = newest_backup(source.path, config.cell.name).path if source.path.is_dir() else source.path
        yield read_import(config, file.absolute(), source.digest, lambda _: None)


def _require_same_name(config: Config, file: Path, head: StateHead) -> None:
    """Refuse early what the servers would refuse. Only the image of a description tells its service's name."""
    names = set() if runs_command(config) else {name for server in config.server for name in server.images}
    ids, service = image_ids(config, names), safe_text(head.service)
    for image in local_catalog(config).list() if ids and service else ():
        if image.image_id in ids and image.manifest.has_generic_adapter and image.name != head.service:
            raise StateUnfit(
                f"{file.name} holds the state of the service {service}, but the image is of {image.name}",
                f'if that is the same application, set name = "{service}" in service.toml and image = "{service}" '
                "in the cell file, and run `spare image build .`",
            )


def _examine(file: Path, config: Config) -> str:
    """Return the file's origin. Raises `StateUnfit` if it is known to be of another service."""
    with OpenStateFile(file) as opened:
        head, _ = read_summary(opened, opened.name)
    _require_same_name(config, file, head)
    origin = f"it has the state of cell {safe_text(head.cell)} from {moment_text(head.at_us)}"
    warning = clock_warning(head, config, time.time_ns() // 1000)
    return "\n".join(filter(None, (f"{file.name} is intact", origin, warning)))
