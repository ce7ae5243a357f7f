"""Loads a state file into the first domain of a new cell. Every server uses its own verified copy of the file."""

import asyncio
import contextlib
import sys
import time
from collections.abc import Callable, Sequence

from exec_wrapper.protocol.wire import FromWrapper, WrapperHello
from replica_manager.config.schema import Config
from replica_manager.core.execution.errors import LinkError
from replica_manager.hypervisor.interface import DomainSpec
from replica_manager.protocol.identifiers import DomainId
from replica_manager.records.state_files.errors import StateFileError
from replica_manager.records.state_files.fitting import ImportedState, require_fit
from replica_manager.records.state_files.state_disk import OpenStateFile
from replica_manager.server.byzantine.shell import ByzantineServer
from replica_manager.server.domains.local_domains import ConnectLink, DomainLink
from replica_manager.server.lifecycle import Lifecycle
from replica_manager.server.transfer.state_import import StateImport


async def importing_connector(
    config: Config,
    server: ByzantineServer,
    imported: ImportedState,
    connect: ConnectLink,
    lifecycle: Lifecycle,
    stack: contextlib.AsyncExitStack,
) -> ConnectLink:
    """Verify the file, and return a `connect` that fills each domain until one holds the state.

    Raises:
        StateFileError, OSError: the file is unreadable, damaged, or does not fit the cell.
    """
    server.log.marks.begin_import()
    file = stack.enter_context(OpenStateFile(imported.path))
    state = await asyncio.to_thread(file.verify)
    require_fit(state, file.name, config, time.time_ns() // 1000, imported.digest)
    first: set[DomainId] = set()
    timeout_s = config.timeouts.state_ms / 1000
    loader = StateImport(state, file.name, first, connect, timeout_s, lambda kind, data: server.record(kind, **data))
    server.state_import = loader

    async def connect_and_fill(
        spec: DomainSpec, on_frames: Callable[[Sequence[FromWrapper]], None], on_closed: Callable[[str], None]
    ) -> tuple[DomainLink, WrapperHello]:
        if not server.awaits_import:
            return await connect(spec, on_frames, on_closed)
        first.add(spec.domain_id)
        try:
            return await loader.connect(spec, on_frames, on_closed)
        except (StateFileError, OSError) as error:
            sys.stderr.write(f"error: {error}\n")
            lifecycle.halt(str(error))
            raise LinkError(str(error)) from error

    return connect_and_fill
