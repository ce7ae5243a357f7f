"""The Fabric listener as a part of the proxy. Only a proxy that has this part loads the rest of the package."""

import asyncio
import socket
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial
from pathlib import Path

from replica_manager.protocol.control_errors import ProcessError
from replica_manager.proxy.client_pool import ClientPool
from replica_manager.proxy.part import Context, Endpoint, Part
lazy from replica_manager.proxy.fabric.broadcast import REQUEST_OVERHEAD_BYTES, Broadcasts
lazy from replica_manager.proxy.fabric.channel import Cell, Channel
lazy from replica_manager.proxy.fabric.files import Signer, read_genesis
lazy from replica_manager.proxy.fabric.listener import FabricListener
lazy from replica_manager.proxy.fabric.reach import watch_reach
lazy from replica_manager.proxy.fabric.record import LastBlock
lazy from replica_manager.proxy.fabric.streams import AtomicBroadcast


@dataclass(frozen=True, slots=True)
class FabricSettings:
    """The settings of a proxy's Fabric listener."""

    listening: socket.socket
    msp: Path
    genesis_blocks: Sequence[Path]
    accepted_ids: Sequence[str]
    state_dir: Path
    f: int


class FabricPart(Part):
    """Serves Fabric's clients and peers as one orderer organization."""

    def __init__(self, settings: FabricSettings, context: Context) -> None:
        """Raises `ProcessError` if a file cannot be used."""
        assert context.door.certificate is not None, "the options demand TLS"
        signer = Signer.read(settings.msp)
        cell = Cell(ClientPool(context.port).send, context.cell_id, settings.accepted_ids, context.cell_run)
        if signer.certificate.not_valid_after_utc < datetime.now(UTC):
            context.log("fabric-signer", f"warning: the certificate in {settings.msp} has expired; renew it")
        self._channels: dict[str, Broadcasts] = {}
        for path in settings.genesis_blocks:
            genesis = read_genesis(path, settings.f, context.request_bytes_max - REQUEST_OVERHEAD_BYTES)
            if (name := genesis.configuration.channel) in self._channels:
                raise ProcessError(f"two genesis blocks are for the channel {name}", f"omit {path}")
            channel = Channel(genesis, signer, LastBlock(settings.state_dir, genesis), cell, context.log)
            self._channels[name] = Broadcasts(channel, context.request_bytes_max)
        self._service = AtomicBroadcast(self._channels, context.on_rejected)
        self._listener = FabricListener(self._service, context.door.certificate, context)
        self._watch_reach = partial(watch_reach, chain=lambda: self._listener.chain, log=context.log)
        self.endpoint = Endpoint(self._listener, settings.listening, "Fabric's clients and peers")

    async def work(self) -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(self._listener.serve())
            for one in self._channels.values():
                group.create_task(one.channel.follow())
                group.create_task(one.work())
                group.create_task(self._watch_reach(one.channel))

    @property
    def problem(self) -> str:
        found = ((name, one.channel.trouble) for name, one in self._channels.items())
        return next((f"channel {name}: {problem}" for name, problem in found if problem), "")

    @property
    def connection_count(self) -> int:
        return len(self._listener.connections)

    @property
    def is_busy(self) -> bool:
        return self._service.open_count > 0

    def finish(self) -> None:
        self._service.is_finishing = True
