"""Asks the servers for their updates, and believes only what enough of them send.

One server is enough in the default mode. With `pbft` and `rebft`, `f + 1` servers must name the same timeline and send
the same bytes. Faulty servers can therefore neither add, change nor omit an update. Nor can they cause a gap while
`f + 1` correct servers have the updates.
"""

import concurrent.futures
import time
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from functools import partial
from hashlib import sha256

from agreement.identifiers import MemberId
from replica_manager.admin.byzantine.orders import current_membership
from replica_manager.admin.byzantine.verdict import needed_count, reached, shortened
from replica_manager.admin.connections import connect_as_peer
from replica_manager.admin.control_client import ControlClient
from replica_manager.admin.fault_model import fault_model
from replica_manager.admin.members import Answers, ask_all, start_thread
from replica_manager.config.schema import Config
from replica_manager.protocol.archiving import Holdings
from replica_manager.protocol.control_errors import ControlError, InvalidAnswer, RequestRefused
from replica_manager.protocol.control_methods import Call, Control
from replica_manager.records.archive.segment import BATCH_BYTES, Segment, decode_segment
from replica_manager.state.backups.directory import BackupError

ASK_S = 5.0
READ_S = 120.0


@dataclass(frozen=True, slots=True)
class Survey:
    """What the servers have at one moment."""

    holdings: Mapping[int, Holdings]
    needed: int
    """How many servers must say the same to be believed."""
    silent_count: int

    @property
    def serving(self) -> list[int]:
        """The servers that say that they serve; empty if they are too few to be believed."""
        found = sorted(server for server, holdings in self.holdings.items() if holdings.is_serving)
        return found if len(found) >= self.needed else []

    @property
    def timeline(self) -> int:
        """The newest confirmed timeline, or 0. A server that is still joining may have one that has ended."""
        counts = Counter(self.holdings[server].timeline for server in self.serving or self.holdings)
        return max((timeline for timeline, count in counts.items() if count >= self.needed), default=0)

    @property
    def current(self) -> dict[int, Holdings]:
        """The servers on that timeline."""
        timeline = self.timeline
        return {server: holdings for server, holdings in self.holdings.items() if holdings.timeline == timeline}

    @property
    def position(self) -> int:
        """The sequence number that a correct server has reached."""
        return reached((holdings.ranges[-1][1] for holdings in self.current.values()), self.needed)

    @property
    def pushed_through(self) -> int:
        """What an archiver has last reported."""
        return reached((holdings.pushed_through for holdings in self.current.values()), self.needed)

    @property
    def pushed_age_s(self) -> float:
        """How long ago that was."""
        ages_s = sorted(holdings.pushed_age_s for holdings in self.current.values())
        return next(iter(ages_s[self.needed - 1 :]), float("inf"))

    def since(self, former: Survey) -> Survey:
        """Return this survey, but count a server as silent unless it has run without a restart since `former`."""
        runs = {server: holdings.run for server, holdings in former.holdings.items()}
        same = {server: holdings for server, holdings in self.holdings.items() if holdings.run == runs.get(server)}
        return Survey(same, self.needed, self.silent_count + len(self.holdings) - len(same))

    def ends_after(self, cursor: int) -> dict[int, int]:
        """Return how far each server that has the next sequence number continues without a gap."""
        ranges = ((server, *pair) for server, holdings in self.current.items() for pair in holdings.ranges)
        return {server: through for server, after, through in ranges if after <= cursor < through}

    def has_lost(self, cursor: int) -> bool:
        """Return whether too few servers can ever supply the next sequence number, even if the silent ones return."""
        behind = {server for server, holdings in self.current.items() if holdings.ranges[-1][1] <= cursor}
        untold = self.holdings.keys() - self.current.keys()
        return self.silent_count + len({*behind, *untold, *self.ends_after(cursor)}) < self.needed


def voters_of(config: Config) -> tuple[tuple[int, ...], int]:
    """Return the servers of the cell, and how many of them must agree. Raises `ControlError`."""
    servers = tuple(server.id for server in config.server)
    if not fault_model(config.cell).liars_max:
        return servers, 1
    membership = current_membership(config)
    return tuple(server for server in servers if server in membership.weights), needed_count(config.cell.f, membership)


def survey(config: Config) -> Survey:
    """Ask every server what it has.

    Raises:
        ControlError: too few servers answer.
    """
    servers, needed = voters_of(config)
    holdings, errors = _ask_holdings(config, servers)
    if len(holdings) >= needed:
        return Survey(holdings, needed, len(errors))
    if any(isinstance(error, RequestRefused) and error.code == "not_found" for error in errors.values()):
        hint = "after a change of [backup], run `spare deploy`"
        raise BackupError("the servers keep no updates for the archive", hint)
    reasons = "; ".join(f"server {server}: {shortened(error)}" for server, error in errors.items())
    raise BackupError(f"too few servers answer: {reasons}", "see `spare status`")


def has_running_server(config: Config) -> bool:
    """Return whether any server answers, even if only with a refusal."""
    holdings, errors = _ask_holdings(config)
    return bool(holdings) or any(isinstance(error, RequestRefused | InvalidAnswer) for error in errors.values())


def _ask_holdings(config: Config, servers: Iterable[int] | None = None) -> Answers[Holdings]:
    return ask_all(config, Control.archive(), servers, timeout_s=ASK_S, limit_s=2 * ASK_S, connector=connect_as_peer)


def tell(config: Config, calls: Mapping[int, Call[object]]) -> None:
    """Send each server its call. A server that misses the call gets it in the next round."""

    def send(server: int, client: ControlClient) -> object:
        return client.call(calls[server])

    ask_all(config, send, calls, timeout_s=ASK_S, limit_s=2 * ASK_S, connector=connect_as_peer)


def next_segment(config: Config, found: Survey, cursor: int) -> Segment | None:
    """Return the longest segment after `cursor` that enough servers send; None if there is none."""
    ends = found.ends_after(cursor)
    # Try each end that at least `needed` servers reach, the furthest first.
    for through in sorted(set(sorted(ends.values(), reverse=True)[found.needed - 1 :]), reverse=True):
        read = partial(_read, config, found, cursor, through)
        sources, counts = [server for server, end in ends.items() if end >= through], Counter[bytes]()
        # If one server is enough, a second one is asked only after the first has failed.
        for group in [sources] if found.needed > 1 else [[server] for server in sources]:
            for future in concurrent.futures.as_completed([start_thread(partial(read, server)) for server in group]):
                try:
                    data = future.result()
                    counts[digest := sha256(data).digest()] += 1
                    segment = decode_segment(data, "the segment") if counts[digest] >= found.needed else None
                except ControlError:
                    continue
                if segment is not None and segment.after == cursor < segment.through <= through:
                    return segment
    return None


def _read(config: Config, found: Survey, after: int, through: int, server: int) -> bytes:
    bytes_max = 2 * BATCH_BYTES + config.limits.frame_bytes_max
    data, deadline_s = bytearray(), time.monotonic() + READ_S
    with connect_as_peer(config, MemberId.server(server), ASK_S) as client:
        client.stream_timeout_s = READ_S / 4
        call = Control.archive_read(
            timeline=found.timeline, after=after, through=through, run=found.holdings[server].run
        )
        for piece in client.stream(call):
            data += piece
            if len(data) > bytes_max or time.monotonic() > deadline_s:
                raise InvalidAnswer(f"server {server} sends too much, or too slowly")
    return bytes(data)
