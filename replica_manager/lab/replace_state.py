"""Gives a one-machine cell the state in a file. An import, a restore and an upgrade all end in `start_from_file`.

A restore and an upgrade first stop the old cell. They check the file and the configuration before that, so that a
refusal leaves the cell serving. On hosts, `hosts.deployment` and `hosts.service_upgrade` do this work.
"""

from collections.abc import Callable
from pathlib import Path

from replica_manager.config.paths import CellPaths
from replica_manager.config.schema import Config
from replica_manager.lab.directories import require_own
from replica_manager.lab.down import plan_fresh
from replica_manager.lab.migration import Migration
from replica_manager.lab.paused_cell import paused, require_still_paused
from replica_manager.lab.procedures import (
    Operator,
    deletion_lines,
    require_outside,
    start_cell,
    started_config,
    stop_cell,
)
from replica_manager.lab.restart_plan import Restart
from replica_manager.lab.up import has_running_member, has_served
from replica_manager.records.state_files.fitting import ImportedState


def start_from_file(operator: Operator, file: Path, digest: str, *, fresh: bool) -> bool:
    """Start a new cell with a state file. See `start_cell` for the arguments and the result."""
    return start_cell(operator.checked_config(), operator, Restart(), file, digest, fresh=fresh)


def restore_cell(
    config: Config, operator: Operator, state: ImportedState, prepare_stop: Callable[[list[str]], bool], *, fresh: bool
) -> bool:
    """Like `start_from_file`, but `fresh` also stops a running cell.

    Before anything is stopped or deleted, `prepare_stop` gets these steps, and returns whether to take them.
    """
    if replaces_state(config, operator, fresh=fresh):
        doomed = plan_fresh(config)
        require_outside(state.path, doomed, operator)
        operator.checked_config()  # Do not stop a cell that could not start again.
        stop = [f"stop cell {config.cell.name}"] if has_running_member(config) else []
        if not prepare_stop([*stop, *deletion_lines(doomed)]):
            return True
        operator = operator.confirmed()
        _stop(config, operator)
    return start_from_file(operator, state.path, state.digest, fresh=fresh)


def upgrade_cell(config: Config, operator: Operator, migration: Migration, before_stop: Callable[[], None]) -> bool:
    """Restart a running cell with its migrated state. If the migration fails, the cell resumes serving."""
    last_step = f"stop the cell, delete its logs and disks, and start it with {migration.new}"
    if not operator.confirm([*migration.plan(), last_step]):
        return True
    operator = operator.confirmed()
    migration.archive()
    with paused(config):
        digest = migration.run()
        require_still_paused(config)
        before_stop()
        _stop(config, operator)
    return start_from_file(operator, migration.new, digest, fresh=True)


def replaces_state(config: Config, operator: Operator, *, fresh: bool) -> bool:
    """Return whether a one-machine cell runs or has served. Without `fresh`, that is a usage error."""
    require_own(config)
    has_state = has_running_member(config) or has_served(CellPaths.of(config))
    if has_state and not fresh:
        raise operator.usage_error(f"the cell {config.cell.name} already has a state; to replace it, add --fresh")
    return has_state


def _stop(config: Config, operator: Operator) -> None:
    stop_cell(started_config(config, purge=False), operator, purge=False)
