"""The membership components of one server, with a cell state that the test changes directly."""

from dataclasses import dataclass
from typing import cast

from agreement.changes import ServerLeft
from replica_manager.core.cell.entries import CellEntry, decode_entry
from replica_manager.core.cell.restarting import End
from replica_manager.core.cell.state import CellState
from replica_manager.core.cell.transitions.apply import apply
from replica_manager.core.execution.feed import Feed, FeedSettings
from replica_manager.core.execution.request_log import RequestLog, RequestRecord
from replica_manager.core.execution.update_buffer import UpdateBuffer
from replica_manager.core.membership.cell_restart import CellRestart, RebootMonitor
from replica_manager.core.membership.membership import Membership
from replica_manager.core.output import CoreOutput
from replica_manager.core.recovery.fresh_domain import FreshNeed
from replica_manager.protocol.identifiers import ClientId, DomainId
from replica_manager.protocol.member_state import MemberState
from replica_manager.protocol.roles import Role

A0, P0, A1, P1, A2, P2 = (DomainId(f"s{server}.g{generation}") for server in range(3) for generation in (1, 2))
FEED = FeedSettings(10, 10_000, 1000, 5_000, False)
RUN_ID, INCARNATION, NOW_MS, STALL_MAX_MS, TIMEOUT_MS = 7, 2, 100_000, 5_000, 4_000


@dataclass
class FakeNeed:
    """The fresh domains of a joining server, which are ready when the test says so."""

    is_joining: bool | None = None
    earlier_runs_through: int | None = None
    ready: tuple[DomainId, ...] | None = None

    def domains_to_join(self) -> tuple[DomainId, ...] | None:
        return self.ready


class MemberBench:
    """One server of a cell of `f + 1`."""

    def __init__(
        self, member_state: MemberState = MemberState.SERVING, *, f: int = 1, server: int = 0, version: int = 3
    ) -> None:
        self.cell = CellState(f, 100)
        self.cell.version = version
        self.feeds: dict[DomainId, Feed] = {}
        self.requests, self.buffer, self.need = RequestLog(), UpdateBuffer(), FakeNeed()
        self.output = CoreOutput()
        self.lacks_donors = self.is_repairing = False
        self.learners_reported: list[set[int]] = []
        self.restart = CellRestart(
            server,
            self.cell,
            self.feeds,
            self.requests,
            self.buffer,
            lambda name, role: Feed(name, role, FEED, 10),
            RUN_ID,
        )
        self.reboot = RebootMonitor(
            server,
            STALL_MAX_MS,
            self.cell,
            self.requests,
            self.buffer,
            self.restart,
            lacks_donors=lambda: self.lacks_donors,
            is_repairing=lambda: self.is_repairing,
        )
        self.membership: Membership = Membership(
            server,
            member_state,
            TIMEOUT_MS,
            self.cell,
            cast("FreshNeed", self.need),
            self.restart,
            self.reboot,
            incarnation=lambda: INCARNATION,
            on_learners=lambda: self.learners_reported.append(set(self.membership.learners)),
        )

    def take(self) -> CoreOutput:
        """Return the output since the last call."""
        output, self.output = self.output, CoreOutput()
        return output

    def proposed(self) -> list[CellEntry]:
        """Take the output, and return its entries."""
        return [decode_entry(proposal) for proposal in self.take().proposals]

    def crash(self, *domains: DomainId) -> None:
        """Retire domains whose disks a restart may boot again."""
        for domain in domains:
            self.cell.table.change(self.cell.domains[domain], Role.RETIRED, "crashed", 1)
            self.cell.revival.ended[domain] = End(1)

    def convict(self, *domains: DomainId) -> None:
        """Retire domains for good."""
        for domain in domains:
            self.cell.table.mark_proven_faulty(self.cell.domains[domain], "convicted", 1)

    def give_role(self, domain: DomainId, role: Role) -> None:
        self.cell.table.change(self.cell.domains[domain], role, "planned", 2)

    def remove(self, server: int, *, is_fenced: bool = False) -> None:
        """Apply the departure of a server to the cell state."""
        apply(self.cell, self.cell.sequence + 1, ServerLeft(server, is_fenced))

    def request(self) -> RequestRecord:
        """Append a request to the log."""
        self.cell.sequence = sequence = self.requests.last + 1
        record = RequestRecord(sequence, ClientId(bytes(24)), 1, 1, bytes(32), b"p")
        self.requests.append(sequence, record)
        return record
