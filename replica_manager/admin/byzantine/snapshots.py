"""Has every server take a snapshot at one position, counts the offers, and verifies the parts.

A snapshot consists of parts, and its manifest lists their digests. A server's offer names the digest of its manifest.
Once `f + 1` offers agree, the manifest and each part can be read from any single server, and checked.
"""

import base64
import contextlib
import math
import queue
import threading
import time
from collections.abc import Generator, Iterator, Mapping, Sequence
from typing import Any

import msgspec

from agreement.identifiers import MemberId
from replica_manager.admin.byzantine.orders import (
    ASK_LIMIT_S,
    current_membership,
    decoded,
    give_command,
    give_unordered,
    polls,
)
from replica_manager.admin.byzantine.verdict import confirmed, needed_count, shortened
from replica_manager.admin.connections import connect, is_local
from replica_manager.admin.control_client import ControlClient
from replica_manager.byzantine.messages import Manifest, StateWanted
from replica_manager.byzantine.settings import Application
from replica_manager.config.schema import Config
from replica_manager.protocol.control_errors import ControlError, ControlTimeout, InvalidAnswer, RequestRefused
from replica_manager.protocol.control_methods import Control
from replica_manager.protocol.control_results import Offer
from replica_manager.protocol.state_digest import part_digest
from replica_manager.records.processes import Reporter
from replica_manager.records.state_files.state_file import StateHead

MANIFEST_BYTES_MAX = 16 * 1024 * 1024
GRACE_S, GRACE_FACTOR = 20.0, 4
"""Once `f + 1` offers agree, the other servers get this time, plus this multiple of the time that it has taken."""
TURN_S = 10.0
"""A source sends parts for this long at a time."""
RENEWALS = 4
"""How often each server's snapshot is read within `state_ms`."""


class Snapshot:
    """One snapshot of all servers. Creating it gives the command, and waits for the offers."""

    def __init__(
        self,
        config: Config,
        limit_s: float,
        *,
        keeps_parts: bool,
        state_format: int = 0,
        halted_slot: int | None = None,
    ) -> None:
        """With `keeps_parts`, wait only until `f + 1` offers agree; otherwise also for the other servers.

        With `halted_slot`, the command is not ordered, and only the servers at that slot take a snapshot.

        Raises:
            ControlError: the command was not accepted, or fewer than `f + 1` servers have offered a snapshot in time.
        """
        self._config, self._membership = config, current_membership(config)
        self._needed = needed_count(config.cell.f, self._membership)
        command, self._halted_slot = StateWanted(state_format, keeps_parts).command, halted_slot
        if halted_slot is None:
            self._number = give_command(config, self._membership, command)
            asked = [member.id for member in config.server]
        else:
            self._number, asked = give_unordered(config, self._membership, command, halted_slot)
        servers = [peer for peer in asked if peer in self._membership.weights]
        self.offers: dict[int, Offer] = {}
        self.errors: dict[int, ControlError] = {}
        """Why each of the other members has no offer."""
        self._arrived: queue.Queue[tuple[int, Offer | ControlError]] = queue.Queue()
        self._is_over = False
        for server in servers:
            threading.Thread(target=self._poll, args=(server, limit_s), daemon=True).start()
        try:
            self._collect(len(servers), limit_s, 0.0 if keeps_parts else 1.0)
        finally:
            self._is_over = True
        late = ControlTimeout("it has not offered a snapshot in time")
        self.errors |= {server: late for server in servers if server not in (*self.offers, *self.errors)}
        if len(self.offers) < self._needed:
            reasons = "; ".join(f"server {server}: {error}" for server, error in sorted(self.errors.items()))
            reasons = reasons or f"only {len(servers)} could be asked"
            raise RequestRefused(
                "export_failed", f"too few servers have taken a snapshot: {reasons}", "see `spare status`"
            )

    @classmethod
    def compared(cls, config: Config, limit_s: float, halted_slot: int | None = None) -> Snapshot:
        """Return a snapshot without parts. During a roll-out, it is in the older format, so that digests can be equal.

        That format needs `f + 1` servers: one that a service does not support would stop its domain.
        """
        first = cls(config, limit_s, keeps_parts=False, halted_slot=halted_slot)
        formats = [offer.state_format for offer in first.offers.values()]
        older = [number for number in formats if number < max(formats) and formats.count(number) >= first._needed]
        if not older:
            return first
        return cls(config, limit_s, keeps_parts=False, state_format=min(older), halted_slot=halted_slot)

    @property
    def agreed(self) -> str | None:
        """The digest of the manifest that `f + 1` servers offer."""
        return confirmed((offer.manifest for offer in self.offers.values()), self._needed)

    @property
    def point(self) -> int:
        """The position that `f + 1` servers name; 0 if there is none."""
        return confirmed((offer.point for offer in self.offers.values()), self._needed) or 0

    def _poll(self, server: int, limit_s: float) -> None:
        try:
            with connect(self._config, MemberId.server(server), ASK_LIMIT_S) as client:
                for _ in polls(limit_s, lambda: "it has offered no snapshot"):
                    if (offer := client.call(Control.offer(number=self._number))) is not None or self._is_over:
                        break
            if offer is None:
                raise InvalidAnswer(f"server {server} has offered no snapshot")
            if not offer.domain.startswith(f"s{server}."):
                raise InvalidAnswer(f"server {server} speaks for the domain {offer.domain}")
            self._arrived.put((server, offer))
        except ControlError as error:
            self._arrived.put((server, shortened(error)))

    def _collect(self, count: int, limit_s: float, grace_scale: float) -> None:
        """Wait for `count` answers. Once offers agree, the rest get a grace period; none if `grace_scale` is 0."""
        began_s = time.monotonic()
        deadline_s = began_s + limit_s
        for _ in range(count):
            try:
                server, result = self._arrived.get(timeout=max(0.0, deadline_s - time.monotonic()))
            except queue.Empty:
                return
            if isinstance(result, Offer):
                self.offers[server] = result
            else:
                self.errors[server] = result
            if self.agreed:
                now_s = time.monotonic()
                deadline_s = min(deadline_s, now_s + grace_scale * (GRACE_S + GRACE_FACTOR * (now_s - began_s)))

    def items(self, tell: Reporter, preferred: int | None) -> Iterator[Mapping[str, Any]]:
        """Yield the agreed state, in the form of a SPARE server's `send_state`. Each part is verified first.

        Raises:
            RequestRefused: no `f + 1` offers agree, or none of these servers has supplied a correct part.
        """
        if not self.agreed:
            raise RequestRefused("no_effect", "no f + 1 servers have the same state", "see `spare checkpoint`")
        # A server whose offer was late may have the snapshot by now, and its parts are verified like any other.
        # The preferred server comes first, then those that have made an offer, and among equals those on this machine.
        sources = sorted(
            self._membership.weights.keys() & {member.id for member in self._config.server},
            key=lambda peer: (
                peer != preferred,
                peer not in self.offers,
                not is_local(self._config, MemberId.server(peer)),
            ),
        )
        has_ended = threading.Event()
        try:
            for server in sources:
                threading.Thread(target=self._keep_alive, args=(server, has_ended), daemon=True).start()
            yield from self._take_turns(sources, tell)
        finally:
            has_ended.set()

    def _keep_alive(self, server: int, has_ended: threading.Event) -> None:
        """Read a part at intervals. A server deletes a snapshot that has not been read for `state_ms`."""
        part_bytes_max = Application.of(self._membership).state_part_bytes_max
        while not has_ended.wait(self._config.timeouts.state_ms / 1000 / RENEWALS):
            with (
                contextlib.suppress(ControlError),
                connect(self._config, MemberId.server(server), ASK_LIMIT_S) as client,
            ):
                self._read(client, 0, part_bytes_max)

    def _take_turns(self, sources: Sequence[int], tell: Reporter) -> Iterator[Mapping[str, Any]]:
        """Read the state in turns of `TURN_S`. `Sources` chooses the server of each turn."""
        progress, shown, turns = _Progress(), None, Sources(sources)
        while (server := turns.choose(progress.parts)) is not None:
            began_s, began_bytes = time.monotonic(), progress.bytes
            try:
                with connect(self._config, MemberId.server(server), ASK_LIMIT_S) as client:
                    if server != shown:
                        tell(f"server {server} is sending the state")
                    shown = server
                    if (yield from self._fetch(server, client, progress, began_s + TURN_S)):
                        return
                turns.note_rate(server, (progress.bytes - began_bytes) / (time.monotonic() - began_s))
            except ControlError as error:
                turns.note_failure(server, progress.parts)
                tell(f"server {server} has failed: {shortened(error)}")
        raise RequestRefused("export_failed", "no server has supplied the agreed state", "see `spare events`")

    def _fetch(
        self, server: int, client: ControlClient, progress: _Progress, end_s: float
    ) -> Generator[Mapping[str, Any], None, bool]:
        """Yield at least one part, and more until `end_s`. Return whether the state is complete."""
        manifest = decoded(self._read(client, None, MANIFEST_BYTES_MAX), Manifest, server)
        if manifest.digest.hex() != self.agreed or self._halted_slot not in (None, manifest.slot):
            raise InvalidAnswer("its manifest is not the agreed one")
        point, digests = manifest.sequence + 1, manifest.part_digests
        part_bytes_max = Application.of(self._membership).state_part_bytes_max
        if not progress.parts:
            service = confirmed((offer.service for offer in self.offers.values()), self._needed) or ""
            times = (time.time_ns() // 1000, manifest.time_us)
            head = StateHead(self._config.cell.name, service, manifest.state_format, part_bytes_max, point, *times)
            yield {"head": msgspec.to_builtins(head)}
        for index in range(progress.parts, len(digests)):
            data, is_last = self._read(client, index, part_bytes_max), index == len(digests) - 1
            if part_digest(point, index, is_last, data) != digests[index]:
                raise InvalidAnswer(f"its part {index} is not the agreed one")
            progress.parts, progress.bytes = index + 1, progress.bytes + len(data)
            yield {"data": base64.b64encode(data), "more": False, "is_last": is_last}
            yield {"parts": progress.parts, "parts_agreed": len(digests), "bytes": progress.bytes}
            if not is_last and time.monotonic() > end_s:
                return False
        yield {"done": {"point": point, **msgspec.structs.asdict(progress), "digest": manifest.content_digest.hex()}}
        return True

    def _read(self, client: ControlClient, index: int | None, bytes_max: int) -> bytes:
        """Return a part, or the manifest. Either may be too large for one response."""
        data, deadline_s = bytearray(), time.monotonic() + ASK_LIMIT_S
        client.stream_timeout_s = ASK_LIMIT_S
        for piece in client.stream(Control.part(number=self._number, index=index)):
            data += piece
            if len(data) > bytes_max or time.monotonic() > deadline_s:
                raise InvalidAnswer("it sends too much, or too slowly")
        return bytes(data)


class _Progress(msgspec.Struct):
    parts: int = 0
    bytes: int = 0


# -- choosing the server from which an export reads next -------------------------------------------------------
# A faulty server can send correct parts slowly. In each round, every source therefore gets one turn, and then always
# the one whose last turn was the fastest.

ROUND_TURNS = 60
"""After this many turns, all sources are measured again."""


class Sources:
    """The servers that may have a snapshot, in the order of preference."""

    def __init__(self, servers: Sequence[int]) -> None:
        self._servers, self._turn = servers, 0
        self._rates: dict[int, float] = {}
        self._failed_at: dict[int, int] = {}

    def choose(self, part_count: int) -> int | None:
        """Return the source of the next turn, given the parts so far; None if all have failed at this part."""
        if self._turn % ROUND_TURNS == 0:
            self._rates = dict.fromkeys(self._servers, math.inf)  # Unmeasured sources rank first.
        self._turn += 1
        # A source that has failed may only have been late, so it counts again once another part has arrived.
        usable = [server for server in self._servers if self._failed_at.get(server) != part_count]
        return max(usable, key=self._rates.__getitem__, default=None)

    def note_rate(self, server: int, bytes_per_s: float) -> None:
        """Note how fast a source was in its turn."""
        self._rates[server] = bytes_per_s

    def note_failure(self, server: int, part_count: int) -> None:
        """Note that a source has not supplied the part after `part_count` others."""
        self._rates[server], self._failed_at[server] = 0.0, part_count
