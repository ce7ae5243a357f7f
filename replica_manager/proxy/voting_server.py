"""`spare proxy` for `mode = "pbft"` and `"rebft"`: the listeners in front of a voting client.

Servers accept only signed requests in these modes, so this is also where clients of the framed protocol connect.
"""

import asyncio
import os
import socket
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from agreement.pbft.membership import Role
from replica_manager.client.voting_client import VotingClient, client_ports, settings_of
from replica_manager.client.voting_core import Noted, VotingSettings
from replica_manager.config.byzantine_rules import REQUEST_BYTES_LIMIT
from replica_manager.config.loader import FileWatch
from replica_manager.config.paths import key_directory
from replica_manager.config.schema import Config
from replica_manager.config.signing_files import party_directory
from replica_manager.intake.front_door import FrontDoor
from replica_manager.proxy.gateway.part import GatewayHooks
from replica_manager.proxy.http.part import FramedSettings, HttpSettings
from replica_manager.proxy.http.voting_ports import VotingPort
from replica_manager.proxy.listeners import BaseProxy
from replica_manager.proxy.postgresql.part import PostgresSettings
lazy from replica_manager.client.paired_client import PairedClient

if TYPE_CHECKING:
    from replica_manager.proxy.monitor import ProxyMonitor

LOOK_S = 1.0
"""The interval between two looks at the configuration file, for servers that were added or have moved."""


@dataclass(frozen=True, slots=True)
class VotingProxySettings:
    """The configuration of a proxy, apart from its sockets."""

    config: Config
    client: str = ""
    """The name under which the cell knows this proxy; by default the first of the cell's clients."""
    deadline_ms: int = 30_000
    requests_max: int = 2048
    connections_max: int = 8192
    state_dir: Path | None = None
    keys: Path | None = None
    """The key directory, if it is not the cell's."""
    gateway: GatewayHooks | None = None
    monitor: ProxyMonitor | None = None
    postgres: PostgresSettings | None = None
    parts: Sequence[object] = ()
    """The settings of further parts; see `listeners.PARTS`. `gateway` and `postgres` may be given here instead."""


class VotingProxy(BaseProxy):
    """A proxy for one Byzantine cell. Run it with `serve`."""

    port: VotingPort

    def __init__(self, settings: VotingProxySettings, tell: Callable[[str], None]) -> None:
        """Create the proxy. `tell` receives log lines for the operator.

        Raises:
            SigningFileError, CertificateUnusable: a key file is missing or damaged.
        """
        self._settings, config = settings, settings.config
        self._logged_obstacle = ""
        self._run_count = 0
        self._newly_linked: set[tuple[str, int]] = set()
        """The servers that have connected since `_run_count` last rose. A reply needs `f + 1` of them."""
        super().__init__(FrontDoor.of(config), tell, settings.monitor)
        self._sender = self._create_client(settings_of(config, settings.deadline_ms, settings.requests_max))
        self.port = VotingPort(self._sender.submit, self._loop.call_soon, self._door.spool_bytes_max)
        if settings.monitor is not None:
            settings.monitor.read_counts = self._read_counts
            settings.monitor.early_count = lambda: self._client.core.early_count
            settings.monitor.is_standby = lambda: self._client.membership.pairing.role is Role.STANDBY

    def _create_client(self, voting: VotingSettings) -> VotingClient | PairedClient:
        """Return the client that takes the requests. Also set `_cells`, and `_client` for the serving cell."""
        settings, config = self._settings, self._settings.config
        self._client = VotingClient.of(
            config, settings.client, voting, settings.state_dir, self._on_cell_note, settings.keys, self._on_ordered
        )
        self._cells = {self._client: (config, settings.keys)}
        return self._client

    def _cell_id(self) -> bytes:
        return self._client.membership.cell_id

    def _cell_run(self) -> int:
        return self._run_count

    def _on_note(self, note: tuple[str, int, str], cell: str = "") -> None:
        kind, server, _ = note
        if kind == "connected":
            self._newly_linked.add((cell, server))
        if len(self._newly_linked) > self._client.membership.f:
            self._run_count += 1
            self._newly_linked.clear()
        super()._on_note(note, cell)

    def _read_counts(self) -> dict[str, int]:
        reads = self._client.core.reads
        return {"answered": reads.answered_count, "ordered": reads.ordered_count}

    async def serve(self, http: socket.socket | None, framed: socket.socket | None = None) -> None:
        """Serve on bound sockets until a signal arrives, then finish the pending requests and return."""
        settings, config = self._settings, self._settings.config
        wanted = [settings.gateway, settings.postgres, *settings.parts]
        if http is not None or framed is None:
            wanted.append(HttpSettings(http))
        if framed is not None:
            wanted.append(FramedSettings(framed, config.service.listen == "http"))
        self._create_parts(wanted, min(config.limits.request_bytes_max, REQUEST_BYTES_LIMIT), settings.connections_max)
        self._check_membership()
        self._confine(*(cell.path for cell, _ in self._cells.values()))
        async with self._sender:
            following = [self._follow_file(client, FileWatch(cell)) for client, (cell, _) in self._cells.items()]
            await self._serve(*following)

    async def _follow_file(self, client: VotingClient, watch: FileWatch) -> None:
        while client in self._cells:
            await asyncio.sleep(LOOK_S)
            client.look_for_key()
            self._log_obstacle()
            if config := await asyncio.to_thread(watch.read_if_changed):
                client.move(client_ports(config))

    def _obstacle(self) -> str:
        return self._client.core.refusal

    def _log_obstacle(self) -> None:
        if (obstacle := self._obstacle()) != self._logged_obstacle:
            self._logged_obstacle = obstacle
            self._log(f"requests are refused: {obstacle}" if obstacle else "requests are accepted again")

    def _links(self) -> tuple[int, str]:
        count, needed = len(self._client.core.connected), self._client.membership.f + 1
        if not self._client.core.is_member:
            return count, "the cell does not admit this proxy's key"
        return count, self._obstacle() if count >= needed else f"fewer than {needed} servers are connected"

    def _is_busy(self) -> bool:
        return super()._is_busy() or self.port.open_count > 0

    def _on_cell_note(self, note: Noted) -> None:
        if note.server >= 0:
            self._on_note(note)
        elif note.kind == "epoch":
            self._log(f"the cell is in epoch {note.detail}")
            self._check_membership()
        elif note.kind == "refused":
            self._log_obstacle()
        else:
            self._log(note.detail)

    def _check_membership(self) -> None:
        for client, (config, keys) in self._cells.items():
            if client.core.is_member:
                continue
            self._log(
                f"epoch {client.membership.epoch} does not admit the client {client.core.name} with its "
                "key; requests are refused until it has its current key"
            )
            own = party_directory(keys or key_directory(config), client.core.name)
            if any(part.drops_privileges for part in self._parts) and not os.access(own, os.R_OK):
                self._fail(f"the gateway has given up root, and must restart to read its new key in {own}")

    def _summary(self) -> str:
        return f"{super()._summary()}; {self._client.core.repeated} retries"


async def run_voting_proxy(
    settings: VotingProxySettings, http: socket.socket | None, framed: socket.socket | None, tell: Callable[[str], None]
) -> None:
    """Serve HTTP clients, framed clients or both on bound sockets, until a signal stops the proxy."""
    await VotingProxy(settings, tell).serve(http, framed)
