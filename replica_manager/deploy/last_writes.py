"""Completes the archive of a cell whose state is about to be replaced, so that a restore can undo the replacement.

Clients are refused from before the last upload until the cell has stopped. A server that restarts meanwhile, or that
this machine cannot reach, may still acknowledge a write. That write stays in the logs and disks, which are kept.
"""

import contextlib
from collections.abc import Iterator

from agreement.identifiers import MemberId
from replica_manager.admin.cell_view import ASK_TIMEOUT_S, look_at_servers
from replica_manager.admin.connections import connect
from replica_manager.admin.members import in_parallel, servers_of
from replica_manager.admin.operations import prepare_stop
from replica_manager.config.schema import Config
from replica_manager.deploy.archive import archive_last_updates
from replica_manager.deploy.interface import Deployment, Operator
from replica_manager.protocol.control_errors import ControlError
from replica_manager.protocol.control_methods import Control
from replica_manager.records.state_files.fitting import ImportedState
from replica_manager.state.backups.collecting import has_running_server

DRAIN_S = 15.0
"""How long the open requests may take. One that cannot become stable must not prevent a restore."""


def replace_state(
    deployment: Deployment, state: ImportedState, step: str, *, fresh: bool, needs_archive: bool = False
) -> bool:
    """Call `Deployment.replace_state`, and archive the former state's last writes once the operator has agreed.

    Args:
        step: the end of the plan, which says what the cell starts with.
        needs_archive: refuse if the upload fails. Otherwise that is a warning, because the repository may be lost.
    """
    operator = deployment.operator
    with contextlib.ExitStack() as stack:

        def prepare(steps: list[str]) -> bool:
            if is_confirmed := operator.confirm([*steps, step]):
                stack.enter_context(archived(deployment.config, operator, is_required=needs_archive))
            return is_confirmed

        return deployment.replace_state(state, prepare, fresh=fresh)


@contextlib.contextmanager
def archived(config: Config, operator: Operator, *, is_required: bool = False) -> Iterator[None]:
    """Upload the cell's updates, and keep it from making new ones during the block."""
    report = operator.progress()
    with contextlib.ExitStack() as stack:
        try:
            if config.backup.is_archiving and not look_at_servers(config).is_standby:
                archive_last_updates(config, report, operator.note)  # Most of them, while the cell still serves.
                if has_running_server(config):
                    prepare_stop(config, report)
                    report("refusing clients, and archiving the last writes")
                    stack.enter_context(paused(config))
                    archive_last_updates(config, report, operator.note)
        except ControlError as error:
            if is_required:
                raise
            report(f"warning: the newest writes stay only in the former logs and disks: {error.__cause__ or error}")
        yield


@contextlib.contextmanager
def paused(config: Config) -> Iterator[None]:
    """Have each server that answers refuse new requests, until the block or this process ends."""
    with contextlib.ExitStack() as stack:

        def hold(server: MemberId) -> None:
            client = stack.enter_context(connect(config, server, ASK_TIMEOUT_S))
            client.stream_timeout_s = DRAIN_S
            next(client.stream(Control.pause()), None)

        in_parallel(servers_of(config), hold, ASK_TIMEOUT_S + DRAIN_S)
        yield
