"""The entry point of a server process: runs the server, and builds it again when it has to restart or rejoin."""

import asyncio
import contextlib
import os
from collections.abc import Collection
from functools import partial

from agreement.identifiers import MemberId
from replica_manager.config.paths import CellPaths
from replica_manager.config.schema import Config
from replica_manager.intake.kept_sockets import PUBLISH_VARIABLE
from replica_manager.protocol.member_state import MemberState
from replica_manager.protocol.version import ReleaseTooOld
from replica_manager.records.state_files.fitting import ImportedState
from replica_manager.server.assembly import ServerAssembly
from replica_manager.server.control.control_socket import require_unserved
from replica_manager.server.lifecycle import StartOptions
from replica_manager.server.listeners import ProcessSockets, require_client_ports
from replica_manager.server.maintenance import MaintenanceState
from replica_manager.server.reloading import Reloader
from replica_manager.server.storage.deployed_role import require_promoted
from replica_manager.system.clock import OffsetClock, SystemClock
from replica_manager.system.service_manager import ServiceManager
from replica_manager.system.signals import handle_member_signals
lazy from replica_manager.server.standby.main import StandbyServer


async def run_server(
    config: Config,
    server_id: int,
    *,
    is_born: bool,
    vouched: Collection[int] = (),
    is_loss_accepted: bool = False,
    imported: ImportedState | None = None,
) -> int:
    """Run server `server_id` until it is stopped, and return the exit code of the process.

    A restarted server first tries to resume from its persistent state. If the cell has continued without it, at startup
    or at any later time, it abandons that state and joins as a new member, in the same process. A server
    of a standby runs its applier first, until the promotion.

    Args:
        config: the complete, validated configuration.
        server_id: the server to run.
        is_born: whether to bootstrap a new cell.
        vouched: servers that the operator declares permanently stopped.
        is_loss_accepted: use the log even if its end may be missing. Together with `vouched`, this also applies to the
            log of a server that has left the cell.
        imported: the state to load into the domains of a new cell; None starts them empty.

    Raises:
        StorageError, TransportError, HypervisorError, ImageError: a required resource is unavailable.
        ProcessError: a client port cannot be opened.
        StateFileError, OSError: the state cannot be imported.
        ReleaseTooOld: the cell or the log uses a protocol version that this release does not support.
    """
    require_unserved(CellPaths.of(config).control_socket(server_id))  # the clearer error, if this server has the ports
    require_client_ports(config, server_id)
    member_state = MemberState.SERVING if is_born else MemberState.RETURNING
    clock = OffsetClock(SystemClock())
    former_incarnation, loss = 0, ""
    sockets = ProcessSockets(_take_published_socket())
    systemd, own = ServiceManager(), MemberId.server(server_id)
    if (imported is not None and imported.standby) or CellPaths.of(config).standby_notes(server_id).exists():
        standby = StandbyServer(config, server_id)
        if (code := await standby.run(systemd, is_born=is_born, imported=imported)) is not None:
            return code
        config, member_state, imported = standby.reloader.config, MemberState.RETURNING, None
    require_promoted(config, server_id)
    # The handlers look up the current assembly when they run, so a signal that arrives between two runs stops the next.
    # They also keep SIGINT from raising KeyboardInterrupt in a protocol's `get_buffer`, which uvloop reports as
    # "unhandled error (or an empty buffer) in get_buffer()".
    assembly: ServerAssembly
    reloader = Reloader(config, own, lambda kind, **data: assembly.record(kind, **data))
    maintenance = MaintenanceState(config, own, lambda: assembly)
    handle_member_signals(
        stop=lambda reason: assembly.lifecycle.stop(reason),
        stop_as_planned=lambda reason: assembly.stop_as_planned(reason),
        reload=reloader.on_signal,
    )
    while True:
        async with contextlib.AsyncExitStack() as stack:
            options = StartOptions(frozenset(vouched), is_loss_accepted, imported, former_incarnation, loss)
            assembly = ServerAssembly(
                reloader.config, server_id, stack, member_state, clock, options, sockets, reloader, maintenance
            )
            stack.enter_context(systemd.reporting(partial(_status, assembly)))
            stack.callback(assembly.release_ports)
            # runs after everything else is closed, even if `build` fails
            stack.push_async_callback(assembly.leave_mark)
            try:
                await assembly.build()
            except asyncio.CancelledError:
                if not assembly.is_over:
                    raise
            except ReleaseTooOld as error:
                assembly.events.record("program_too_old", reason=str(error))
                raise
            assembly.lifecycle.is_built = True
            code = await assembly.serve()
        run = assembly.lifecycle
        if run.outdated is not None:
            raise run.outdated
        if run.error is not None:
            raise run.error
        # The operator's options apply only to this start: a server that was declared stopped may have joined again
        # since.
        is_loss_accepted, vouched = False, () if run.has_served else vouched
        if run.has_to_restart:
            maintenance.cancel_stop()  # a departure that an operator has asked for ends with its run
            member_state, loss = MemberState.RETURNING, ""
            continue
        if not run.has_to_rejoin:
            if code == 0:
                maintenance.leave_mark()
            return code
        member_state, former_incarnation, loss = MemberState.LEARNING, run.former_incarnation, run.rejoin_reason


def _status(assembly: ServerAssembly) -> str:
    """Return the line for `systemctl status`. It is empty until the log and the peer port are open."""
    if assembly.is_over:
        return "stopping" if assembly.lifecycle.is_built else ""
    if assembly.lifecycle.booting is not None:
        return "booting the first domains"
    if not assembly.lifecycle.is_built:
        return ""
    health = assembly.server.health
    return f"{health.state}; faults tolerated now: {health.faults_tolerated_now}"


def _take_published_socket() -> int | None:
    """Return the descriptor of the inherited listening socket, if any, and hide it from child processes.

    Otherwise a domain or an alarm command that outlives this process would keep the next one from binding the port.
    """
    inherited = os.environ.pop(PUBLISH_VARIABLE, None)
    if inherited is None:
        return None
    os.set_inheritable(int(inherited), False)
    return int(inherited)
