"""The entry point of a server process: runs the server, and builds it again when it has to restart or rejoin."""

import asyncio
import contextlib
import os
from collections.abc import Collection

from replica_manager.config.schema import Config
from replica_manager.intake.kept_sockets import PUBLISH_VARIABLE
from replica_manager.protocol.member_state import MemberState
from replica_manager.protocol.version import ReleaseTooOld
from replica_manager.records.state_files.fitting import ImportedState
from replica_manager.server.assembly import (
    ServerAssembly,
)
from replica_manager.server.lifecycle import StartOptions
from replica_manager.server.listeners import ProcessSockets
from replica_manager.system.clock import OffsetClock, SystemClock


async def run_server(
    config: Config,
    server_id: int,
    *,
    is_born: bool,
    vouched: Collection[int] = (),
    is_loss_accepted: bool = False,
    imported: ImportedState | None = None,
) -> int:
    """Run server `server_id` until it is told to stop; return the exit code of the process.

    A server that starts again first comes back with its memory.  If the cell has gone on without it, it gives that up,
    here or at any later time, and joins as somebody new.

    Args:
        config: complete configuration, checked.
        server_id: a server of it.
        is_born: whether the cell starts for the first time.
        vouched: servers for which the operator vouches that they have stopped for ever.
        is_loss_accepted: take the log for complete although its end may be missing; with `vouched` also that of a
            server which has left the cell.
        imported: with what the domains of a cell that starts for the first time are filled; None: with nothing.

    Raises:
        StorageError, TransportError, HypervisorError, ImageError: what it needs cannot be had.
        StateFileError, OSError: the state cannot be imported.
        ProgramTooOld: the cell, or what is on the disk, is of a version that this program does not know.
    """
    standing = MemberState.SERVING if is_born else MemberState.RETURNING
    clock = OffsetClock(SystemClock())
    former_incarnation, loss = 0, ""
    sockets = ProcessSockets(_take_published_socket())
    while True:
        async with contextlib.AsyncExitStack() as stack:
            options = StartOptions(frozenset(vouched), is_loss_accepted, imported, former_incarnation, loss)
            assembly = ServerAssembly(config, server_id, stack, standing, clock, options, sockets)
            stack.callback(assembly.release_ports)
            stack.push_async_callback(assembly.leave_mark)  # the last thing of all, also if a port is taken
            try:
                await assembly.build()
            except asyncio.CancelledError:
                if not assembly.is_over:
                    raise
            except ReleaseTooOld as error:
                assembly.events.record("program_too_old", reason=str(error))
                raise
            code = await assembly.serve()
        run = assembly.lifecycle
        if run.outdated is not None:
            raise run.outdated
        # The operator's word is about this start: a server that was vouched for may have joined again since.
        is_loss_accepted, vouched = False, () if run.has_served else vouched
        if run.has_to_restart:
            standing, loss = MemberState.RETURNING, ""
            continue
        if not run.has_to_rejoin:
            return code
        standing, former_incarnation, loss = MemberState.LEARNING, run.former_incarnation, run.rejoin_reason


def _take_published_socket() -> int | None:
    """Return the descriptor of the listening socket that this process was given, if any; keep it from all it starts.

    A domain or an alarm command that outlives this process would keep the port from the next one.
    """
    inherited = os.environ.pop(PUBLISH_VARIABLE, None)
    if inherited is None:
        return None
    os.set_inheritable(int(inherited), False)
    return int(inherited)
