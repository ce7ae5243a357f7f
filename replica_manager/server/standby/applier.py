"""The control methods and the status of a standby's server.

The follower uploads segments of the primary's updates into the `Journal`, from which `Replicas` feeds the domains. A
promotion first *seals* the journal against the follower, and then names the *cut*, the place from which the cell
serves.
"""

import asyncio
from collections.abc import AsyncIterator, Callable

from replica_manager.config.schema import Config
from replica_manager.protocol.applying import STANDBY, Append, Cut, Piece, Progress
from replica_manager.protocol.control_errors import RequestRefused
from replica_manager.protocol.control_methods import Control, Handler
from replica_manager.protocol.control_results import Document
from replica_manager.protocol.health import Condition, Effect, Health, Kind
from replica_manager.records.archive.segment import BATCH_BYTES, ArchiveError, decode_segment, encode_segment
from replica_manager.server.standby.journal import Journal
from replica_manager.server.standby.replicas import Replicas

BUSY_S, POLL_S = 30.0, 0.01
STREAMED_BYTES = 1024 * 1024


class Applier:
    """Takes segments into the journal. Every method may raise `RequestRefused`."""

    def __init__(
        self,
        config: Config,
        journal: Journal,
        replicas: Replicas,
        record: Callable[..., None],
        on_promoted: Callable[[], None],
    ) -> None:
        """`record` logs an event."""
        self._config, self._journal, self._replicas = config, journal, replicas
        self._record, self._on_promoted = record, on_promoted
        self._upload, self._uploaded = "", bytearray()
        self._has_started = False
        self._problem = ""
        """Why the journal has not taken the last new segment."""

    def handlers(self) -> dict[str, Handler]:
        """Return the control methods."""
        return (
            Control.applier.served_by(self.progress)
            | Control.applier_upload.served_by(self._take_piece)
            | Control.applier_append.served_by(self._append)
            | Control.applier_read.served_by(self._read)
            | Control.applier_seal.served_by(self._seal)
            | Control.applier_promote.served_by(self._promote)
        )

    def progress(self) -> Progress:
        """Return how far this server has come."""
        notes, replicas, version = self._journal.notes, self._replicas, self._config.cell.max_protocol_version
        facts = version, replicas.domains.images(), self._journal.is_disk_full()
        return Progress(notes.place, len(replicas.current), replicas.is_settled, notes.is_sealed, *facts)

    def health(self) -> Health:
        """Return the state `starting` until each domain has booted or failed."""
        replicas = self._replicas.all.values()
        self._has_started |= all(replica.problem or replica.synced >= 0 for replica in replicas)
        problems = filter(None, (self._problem, *(replica.problem for replica in replicas)))
        conditions = tuple(Condition(Effect.DEGRADED, Kind.REPLICA_MISSING, text) for text in problems)
        return Health(STANDBY if self._has_started else "starting", 0, conditions)

    def _take_piece(self, piece: Piece) -> Document:
        if piece.offset == 0:
            self._upload, self._uploaded = piece.upload, bytearray()
        self._require_upload(piece.upload)
        if piece.offset != len(self._uploaded) or piece.offset > 2 * BATCH_BYTES + self._config.limits.frame_bytes_max:
            raise RequestRefused("bad_request", f"the piece at {piece.offset} is out of order, or beyond any segment")
        self._uploaded += piece.data
        return {}

    def _require_upload(self, upload: str) -> None:
        if upload != self._upload:
            raise RequestRefused("busy", "another process sends updates too", "run only one follower")

    async def _append(self, asked: Append) -> Progress:
        """Append the uploaded segment to the journal, and drop the updates that no disk needs any more."""
        journal = self._journal
        self._require_upload(asked.upload)
        data, self._upload, self._uploaded = bytes(self._uploaded), "", bytearray()
        await self._wait_for_a_domain()
        needless = min(asked.everywhere, *(replica.synced for replica in self._replicas.all.values()))

        def append() -> None:
            journal.drop_through(needless)
            journal.append(asked.after, decode_segment(data, "the segment"), is_final=asked.is_final)

        try:
            await self._in_thread(append)
        except RequestRefused as error:
            is_new = asked.after.through >= journal.place.through and not journal.notes.is_sealed
            if is_new and not self._problem:
                self._problem = f"a server does not follow the primary: {error}"
                self._record("standby_degraded", reason=self._problem)
            raise
        self._problem = ""
        return self.progress()

    async def _wait_for_a_domain(self) -> None:
        """Keep the journal from running ahead of all domains. The primary would take that for a current standby."""
        loop, replicas = asyncio.get_running_loop(), self._replicas
        deadline_s = loop.time() + BUSY_S
        while not replicas.current:
            if replicas.is_settled or loop.time() > deadline_s:
                message = "none of its domains has applied the earlier updates"
                raise RequestRefused("not_ready", message, "see `spare status` of the standby")
            await asyncio.sleep(POLL_S)

    async def _read(self, after: int) -> AsyncIterator[bytes]:
        if not 0 <= after < self._journal.place.through:
            raise RequestRefused("bad_request", f"it has no updates after {after}")
        data = await self._in_thread(lambda: encode_segment(self._journal.read(after)))
        for offset in range(0, len(data), STREAMED_BYTES):
            yield data[offset : offset + STREAMED_BYTES]

    async def _seal(self) -> Progress:
        await self._in_thread(self._journal.seal)
        return self.progress()

    async def _promote(self, cut: Cut) -> Document:
        """Record the promotion. A server that is not at the `cut` will join the promoted cell as a new member."""
        if not self._journal.notes.is_sealed:
            raise RequestRefused("not_ready", "this server is not sealed", "use `spare standby promote`")
        replicas = self._replicas.all.values()
        current = tuple(replica.domain for replica in replicas if replica.synced == cut.place.through)
        await self._in_thread(lambda: self._journal.promote(cut, current))
        self._on_promoted()
        return {}

    async def _in_thread[ResultT](self, action: Callable[[], ResultT]) -> ResultT:
        try:
            return await asyncio.to_thread(action)
        except ArchiveError as error:
            raise RequestRefused("refused", str(error), error.hint) from error
        except OSError as error:
            raise RequestRefused("failed", f"its journal cannot be used: {error}", "check its disk") from error
        finally:
            self._replicas.wake()
