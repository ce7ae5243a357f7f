"""How one server restarts together with all others.

Source: docs/internals/rules.md, L4.
"""

import pytest

from agreement.paxos.messages import ServerLeft
from replica_manager.core.cell.effects import CellRestarted
from replica_manager.core.cell.entries import CellEntry, RestartBegun, Restarted, decode_entry
from replica_manager.core.cell.restarting import Restarting
from replica_manager.core.cell.state import CellState
from replica_manager.core.cell.transitions.apply import apply
from replica_manager.core.execution.feed import Feed, FeedSettings
from replica_manager.core.execution.request_log import RequestLog, RequestRecord
from replica_manager.core.execution.update_buffer import UpdateBuffer
from replica_manager.core.membership.cell_restart import ORDER_AGAIN_MS, CellRestart
from replica_manager.core.output import CoreOutput
from replica_manager.protocol.identifiers import ClientId, DomainId
from replica_manager.protocol.member_state import MemberState
from replica_manager.protocol.roles import Role

A0, P0, A1, P1 = (DomainId(name) for name in ("s0.g1", "s0.g2", "s1.g1", "s1.g2"))
FEED = FeedSettings(10, 10_000, 1000, 5_000, False)
TOKEN, RUN_ID, NOW_MS = 50, 7, 10_000


class Bench:
    """One server of a cell with two, that has just started."""

    def __init__(self, server: int = 0, *, has_witnesses: bool = True) -> None:
        self.cell = CellState(1, 100)
        self.feeds: dict[DomainId, Feed] = {}
        self.requests = RequestLog()
        self.buffer = UpdateBuffer()
        self.restart = CellRestart(
            server,
            self.cell,
            self.feeds,
            self.requests,
            self.buffer,
            lambda name, role: Feed(name, role, FEED, 10),
            RUN_ID,
            has_witnesses,
        )
        self.output = CoreOutput()

    def begin(self, now_ms: int = NOW_MS, token: int = TOKEN) -> list[CellEntry]:
        self.restart.maybe_begin(now_ms, token, self.output)
        return self.ordered()

    def answer(self, token: int = TOKEN) -> list[DomainId]:
        """The restart was ordered; return what is booted."""
        self.restart.maybe_answer(token, self.output)
        found = list(self.output.boots_from_disk)
        self.output.boots_from_disk.clear()
        return found

    def link(self, domain: DomainId, cursor: int) -> list[CellEntry]:
        self.restart.on_linked(domain, cursor, self.output)
        return self.ordered()

    def ordered(self) -> list[CellEntry]:
        found = [decode_entry(proposal) for proposal in self.output.proposals]
        self.output.proposals.clear()
        return found

    def request(self) -> RequestRecord:
        sequence = self.requests.last + 1
        record = RequestRecord(sequence, ClientId(bytes(24)), 1, 1, bytes(32), b"p")
        self.requests.append(sequence, record)
        return record


def restarted(settled: int, *run_ids: tuple[DomainId, int]) -> CellRestarted:
    return CellRestarted(tuple((name, 1) for name, _ in run_ids), run_ids, settled, 0)


# -- who is there ------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("member_state", "is_together"),
    [
        (None, False),
        (MemberState.RETURNING, True),
        (MemberState.RESTARTING, True),
        (MemberState.SERVING, False),
        (MemberState.LEARNING, False),
    ],
)
def test_the_cell_restarts_when_every_live_server_has_started_again(
    member_state: MemberState | None, is_together: bool
) -> None:
    bench = Bench()
    if member_state is not None:
        bench.restart.note_peer(1, member_state)
    assert bench.restart.is_together is is_together
    assert bench.restart.missing == ([] if is_together else [1])
    assert bench.begin() == ([RestartBegun(TOKEN)] if is_together else [])


def test_a_restart_does_not_wait_for_a_departed_server() -> None:
    bench = Bench()
    apply(bench.cell, 1, ServerLeft(1, True))
    assert bench.restart.missing == []


def test_a_peer_whose_link_broke_is_not_there() -> None:
    bench = Bench()
    bench.restart.note_peer(1, MemberState.RETURNING)
    bench.restart.forget_peer(1)
    bench.restart.forget_peer(1)
    assert bench.restart.missing == [1]


def test_peers_that_serve_or_learn_are_told_apart() -> None:
    bench = Bench()
    for server, member_state in ((1, MemberState.SERVING), (2, MemberState.LEARNING), (3, MemberState.RETURNING)):
        bench.restart.note_peer(server, member_state)
    assert bench.restart.serving() == [1]
    assert bench.restart.learning_peers() == {2}


def test_a_live_server_that_serves_shows_that_the_cell_went_on() -> None:
    bench = Bench()
    assert not bench.restart.has_missed_the_cell()
    bench.restart.note_peer(1, MemberState.SERVING)
    assert bench.restart.has_missed_the_cell()
    apply(bench.cell, 1, ServerLeft(1, True))
    assert not bench.restart.has_missed_the_cell()


def test_a_server_keeps_its_state_until_it_has_read_what_the_serving_peer_had_read() -> None:
    """The peer's domains may have ended meanwhile, and then the disks here hold the only state."""
    bench = Bench()
    bench.cell.version = 3
    bench.restart.note_peer(1, MemberState.SERVING, 1)
    assert not bench.restart.has_missed_the_cell()
    bench.restart.note_peer(1, MemberState.SERVING, 9)  # a busy cell is always ahead
    bench.cell.sequence = 1
    assert bench.restart.has_missed_the_cell()


def test_a_peer_that_delivered_the_end_of_this_restart_first_proves_nothing() -> None:
    """This server reads it next."""
    bench = Bench()
    bench.answer()
    bench.restart.note_peer(1, MemberState.SERVING)
    assert bench.restart.has_missed_the_cell()
    bench.cell.restarting = Restarting(TOKEN, [A0])
    assert not bench.restart.has_missed_the_cell()
    bench.cell.restarting = Restarting(TOKEN + 1, [A0])
    assert bench.restart.has_missed_the_cell()


def test_an_unanswered_restart_does_not_explain_a_serving_peer() -> None:
    """This includes the first possible restart, of a cell with an empty log."""
    bench = Bench()
    bench.restart.note_peer(1, MemberState.SERVING)
    bench.cell.restarting = Restarting(1, [A0])
    assert bench.restart.has_missed_the_cell()


@pytest.mark.parametrize("retired", [A1, P1])
def test_a_serving_peer_with_one_domain_shows_that_the_cell_continued(retired: DomainId) -> None:
    """With witnesses, one domain would be too few, and the peer would restart too (D3)."""
    bench = Bench(has_witnesses=False)
    bench.restart.note_peer(1, MemberState.SERVING)
    bench.cell.table.change(bench.cell.domains[retired], Role.RETIRED, "crashed", 1)
    assert bench.restart.has_missed_the_cell()


def test_a_serving_peer_without_a_domain_does_not_show_that_the_cell_continued() -> None:
    """It joined just after the restart had retired its fresh domains, so it has no state."""
    bench = Bench()
    bench.restart.note_peer(1, MemberState.SERVING)
    for record in bench.cell.domains_of(1):
        bench.cell.table.change(record, Role.RETIRED, "the cell restarts", 1)
    assert not bench.restart.has_missed_the_cell()


# -- the begin -----------------------------------------------------------------------------------------------------


def test_the_lowest_live_server_orders_the_restart_and_again_if_that_is_lost() -> None:
    bench = Bench()
    bench.restart.note_peer(1, MemberState.RETURNING)
    assert bench.begin(token=TOKEN) == [RestartBegun(TOKEN)]
    assert bench.begin(NOW_MS + ORDER_AGAIN_MS - 1, TOKEN + 1) == []
    assert bench.begin(NOW_MS + ORDER_AGAIN_MS, TOKEN + 2) == [RestartBegun(TOKEN + 2)]


def test_the_others_wait_for_the_lowest() -> None:
    bench = Bench(server=1)
    bench.restart.note_peer(0, MemberState.RETURNING)
    assert bench.begin() == []


def test_a_restart_that_this_process_has_answered_is_not_ordered_again() -> None:
    bench = Bench()
    bench.restart.note_peer(1, MemberState.RESTARTING)
    bench.begin()
    bench.answer()
    assert bench.begin(NOW_MS + 10 * ORDER_AGAIN_MS, TOKEN + 1) == []


def test_a_restart_proposed_by_another_process_does_not_replace_the_own_one() -> None:
    bench = Bench()
    bench.restart.note_peer(1, MemberState.RESTARTING)
    bench.begin()
    bench.answer(TOKEN - 1)
    assert bench.begin(NOW_MS + ORDER_AGAIN_MS, TOKEN + 1) == [RestartBegun(TOKEN + 1)]


def test_a_peer_that_starts_once_more_has_lost_what_it_answered() -> None:
    """So the cell restarts anew, at once."""
    bench = Bench()
    bench.restart.note_peer(1, MemberState.RETURNING)
    bench.begin()
    bench.answer()
    bench.restart.note_peer(1, MemberState.RESTARTING)
    assert bench.begin(NOW_MS + 1, TOKEN + 1) == []
    bench.restart.note_peer(1, MemberState.RETURNING)
    assert bench.begin(NOW_MS + 1, TOKEN + 1) == [RestartBegun(TOKEN + 1)]


# -- the answer ----------------------------------------------------------------------------------------------------


def test_every_domain_that_is_not_retired_boots_from_its_own_disk_once() -> None:
    bench = Bench()
    bench.cell.table.change(bench.cell.domains[P0], Role.RETIRED, "killed", 1)
    assert bench.answer() == [A0]
    assert bench.feeds[A0].role is Role.ACTIVE
    assert bench.answer() == []


def test_a_domain_that_is_back_says_from_where_it_goes_on() -> None:
    bench = Bench()
    bench.restart.note_peer(1, MemberState.RETURNING)
    assert bench.link(A0, 5) == [], "nobody has asked yet"
    bench.answer()
    assert bench.link(P0, 6) == [Restarted(P0, 6, TOKEN, RUN_ID)]
    assert bench.link(P0, 7) == [Restarted(P0, 7, TOKEN, RUN_ID)]


def test_in_a_restart_that_follows_another_domains_that_are_back_say_so_again() -> None:
    """The one before was interrupted, elsewhere."""
    bench = Bench()
    bench.answer()
    bench.link(A0, 5)
    assert bench.answer(TOKEN + 1) == []
    assert bench.ordered() == [Restarted(A0, 5, TOKEN + 1, RUN_ID)], "the other one has not said Hello"


# -- the end -------------------------------------------------------------------------------------------------------


def test_settled_requests_are_executed_by_every_domain_without_a_vote() -> None:
    bench = Bench()
    records = [bench.request() for _ in range(5)]
    records[0].deadly_at = records[4].deadly_at = 3
    bench.cell.sequence = 5
    bench.buffer.restart_at(1)
    bench.answer()
    assert bench.restart.on_restarted(restarted(3, (A0, RUN_ID), (P0, RUN_ID), (A1, 1)), bench.output)
    assert [record.is_settled for record in records] == [False, True, True, False, False]
    # Of what nobody had lived through it is still unknown whether it kills.
    assert [record.deadly_at for record in records] == [0, 0, 0, 0, 3]
    assert bench.buffer.prefix == 3
    assert [feed.replay_through for feed in bench.feeds.values()] == [3, 3]


def test_a_skipped_request_is_not_held_again() -> None:
    """No domain executes it, so there is nothing to resolve."""
    bench = Bench()
    held, skipped = (bench.request() for _ in range(2))
    for record in (held, skipped):
        record.is_held, record.dead_on, record.crashes_tolerated = True, frozenset({0, 1}), 1
    skipped.is_skipped = True
    bench.cell.sequence = 2
    bench.answer()
    bench.restart.on_restarted(restarted(2, (A0, RUN_ID), (P0, RUN_ID), (A1, 1)), bench.output)
    assert [record.is_held for record in (held, skipped)] == [True, False]
    assert [event.data["sequence"] for event in bench.output.events if event.kind == "request_held"] == [1]


def test_a_prefix_that_is_beyond_what_is_settled_stays() -> None:
    bench = Bench()
    bench.buffer.restart_at(3)
    bench.answer()
    bench.buffer.take_in(4, b"update")
    assert bench.restart.on_restarted(restarted(4, (A0, RUN_ID)), bench.output)
    assert (bench.buffer.prefix, bench.buffer.entry_count) == (4, 1)
    assert bench.restart.on_restarted(restarted(2, (A0, RUN_ID)), bench.output)
    assert bench.buffer.prefix == 4


def test_only_domains_that_are_back_execute_what_is_settled() -> None:
    bench = Bench()
    bench.answer()
    bench.restart.on_restarted(restarted(3, (A0, RUN_ID)), bench.output)
    assert (bench.feeds[A0].replay_through, bench.feeds[P0].replay_through) == (3, 0)


@pytest.mark.parametrize(
    ("run_ids", "is_ours"),
    [
        ([(A0, RUN_ID), (P0, RUN_ID), (A1, 1)], True),
        ([(A0, RUN_ID), (A1, 1)], True),
        ([(A0, RUN_ID), (P0, RUN_ID - 1)], False),
        ([(A0, RUN_ID - 1), (P0, RUN_ID - 1)], False),
        ([(A1, RUN_ID)], False),
    ],
)
def test_the_end_of_an_earlier_restart_is_not_the_one_of_this_process(
    run_ids: list[tuple[DomainId, int]], is_ours: bool
) -> None:
    """The log may contain it after repeated power cuts."""
    bench = Bench()
    bench.restart.note_peer(1, MemberState.RESTARTING)
    bench.begin()
    bench.answer()
    assert bench.restart.on_restarted(restarted(0, *run_ids), bench.output) is is_ours
    again = bench.begin(NOW_MS + 1, TOKEN + 1)
    assert again == ([] if is_ours else [RestartBegun(TOKEN + 1)]), "after such a one it may go on"


# -- disks that lack something -------------------------------------------------------------------------------------


def test_a_disk_that_lacks_what_the_log_does_not_hold_is_named() -> None:
    """Where every disk covers the log's begin, a cursor below it tells of numbers without effect."""
    bench = Bench()
    bench.answer()
    bench.requests.restart_at(5)
    bench.feeds[A0].cursor, bench.feeds[P0].cursor = 4, 5
    assert bench.restart.lacking() == [A0]
    bench.cell.durable_all = 4
    assert bench.restart.lacking() == []
    bench.cell.durable_all = 3
    assert bench.restart.lacking() == [A0]
