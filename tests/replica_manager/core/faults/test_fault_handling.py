"""How one server handles votes that do not complete: stalls, rounds, offers and proofs.

Source: SPARE §4.4.
"""

import pytest

from agreement.paxos.messages import Entry, ServerLeft
from replica_manager.core.cell.effects import Effect, RoundOpened
from replica_manager.core.cell.entries import (
    CellEntry,
    Convicted,
    Demote,
    Offer,
    OpenClient,
    Promote,
    Stalled,
    Stopped,
    Suspected,
    decode_entry,
    encode_entry,
)
from replica_manager.core.cell.restarting import FIRST_VERSION_OF_REVIVAL
from replica_manager.core.cell.state import CellState
from replica_manager.core.cell.state_points import RECOVERY, StatePoint
from replica_manager.core.cell.transitions.apply import apply
from replica_manager.core.execution.feed import Feed, FeedSettings
from replica_manager.core.execution.power import Power
from replica_manager.core.execution.request_log import RequestLog, RequestRecord
from replica_manager.core.execution.update_buffer import UpdateBuffer
from replica_manager.core.faults.fault_handling import SCOUT_WAITS_MAX, FaultHandling, FaultSettings
from replica_manager.core.faults.stall_clock import HALVING_MS, MS_PER_MIB, TIMEOUT_MS
from replica_manager.core.faults.state_rest import StateRest
from replica_manager.core.output import CoreOutput
from replica_manager.core.voting.voter import Contradiction, Voter
from replica_manager.protocol.identifiers import ClientId, DomainId, domain_id
from replica_manager.protocol.modes import mode_of
from replica_manager.protocol.peer_messages import StableNotice, Votes
from replica_manager.protocol.requests import Outcome
from replica_manager.protocol.roles import Role

A0, A1, A2, P0, P1, P2 = (DomainId(f"s{server}.g{generation}") for generation in (1, 2) for server in (0, 1, 2))
RIGHT, WRONG, OTHER = b"r" * 32, b"w" * 32, b"o" * 32
LIMIT_MS, MAX_MS, DELAY_MS, ACTIVATION_MS, PLAN_MS = 100, 500, 3, 2_000, 700
SETTINGS = FaultSettings(LIMIT_MS, MAX_MS, DELAY_MS, ACTIVATION_MS, PLAN_MS)
FEED = FeedSettings(10, 10_000, 1000, 5_000, False)
NOW_MS = 10_000


class Bench:
    """Server 0 of a cell, or another one, without its shell."""

    def __init__(self, f: int = 1, server: int = 0, settings: FaultSettings = SETTINGS) -> None:
        self.cell = CellState(f, 100)
        self.requests = RequestLog()
        self.buffer = UpdateBuffer()
        self.feeds = {
            record.domain: Feed(record.domain, record.role, FEED, 10) for record in self.cell.domains_of(server)
        }
        for feed in self.feeds.values():
            feed.on_linked(1, 0)
        self.voter = Voter(
            self.cell,
            self.requests,
            self.buffer,
            lambda _: None,
            lambda _: None,
            lambda _domain, _lag_ms: None,
            lambda _record: None,
            None,
        )
        self.rest = StateRest(5_000)
        self.faults = FaultHandling(
            server, settings, self.cell, self.requests, self.buffer, self.feeds, self.voter, self.rest
        )
        self.output = CoreOutput()

    def request(self) -> RequestRecord:
        """Have a request delivered.  To the cell it is some entry that changes no role."""
        sequence = self.cell.sequence + 1
        apply(self.cell, sequence, Entry(0, 1, sequence, encode_entry(OpenClient(bytes(16), 0))))
        record = RequestRecord(sequence, ClientId(bytes(24)), 1, 1, bytes(32), b"p")
        self.requests.append(sequence, record)
        self.voter.on_delivered(sequence)
        return record

    def order(self, entry: CellEntry | ServerLeft) -> tuple[Effect, ...]:
        """Have a command delivered; the feeds get the roles that it gives."""
        sequence = self.cell.sequence + 1
        agreed = entry if isinstance(entry, ServerLeft) else Entry(0, 1, sequence, encode_entry(entry))
        effects = apply(self.cell, sequence, agreed)
        self.requests.append(sequence, type(entry).__name__)
        self.voter.on_delivered(sequence)
        for domain, feed in self.feeds.items():
            feed.take_role(self.cell.domains[domain].role, sequence)
        return effects

    def vote(self, record: RequestRecord, **digests: bytes) -> None:
        """Votes by `s0_g1=…`, in this order."""
        for name, digest in digests.items():
            self.voter.record_vote(DomainId(name.replace("_", ".")), record.sequence, digest)

    def look(self, now_ms: int) -> list[CellEntry]:
        """Look; return what is ordered."""
        self.faults.look(now_ms, self.output)
        return self.ordered()

    def tick(self, now_ms: int) -> list[CellEntry]:
        self.faults.on_timer(now_ms, self.output)
        return self.ordered()

    def ordered(self) -> list[CellEntry]:
        found = [decode_entry(proposal) for proposal in self.output.proposals]
        self.output.proposals.clear()
        return found

    def told(self) -> list[tuple[str, dict[str, object]]]:
        found = [(event.kind, event.data) for event in self.output.events]
        self.output.events.clear()
        return found

    def open_round(self, entry: Stalled | Stopped, now_ms: int) -> RoundOpened:
        """Order what opens a round, and have it handled."""
        (effect,) = [effect for effect in self.order(entry) if isinstance(effect, RoundOpened)]
        self.faults.on_round_opened(effect, now_ms, self.output)
        return effect


# -- convictions -------------------------------------------------------------------------------------------------


def test_a_proof_is_proposed_once() -> None:
    """Every differing vote of the domain is another proof."""
    bench = Bench()
    bench.request()
    for _ in range(2):
        bench.faults.on_contradiction(Contradiction(A1, 1, "differs"), bench.output)
    assert bench.ordered() == [Convicted(A1, 1, "its vote on 1 differs", 1)]
    bench.faults.on_contradiction(Contradiction(A0, 1, "equivocates"), bench.output)
    assert bench.ordered() == [Convicted(A0, 1, "its vote on 1 equivocates", 1)]


def test_a_domain_that_no_longer_counts_is_not_proven_faulty_again() -> None:
    """A server may read entries that others have proposed."""
    bench = Bench()
    bench.order(Convicted(A1, 0, "differs", 0))
    bench.faults.on_contradiction(Contradiction(A1, 1, "differs"), bench.output)
    bench.faults.on_contradiction(Contradiction(DomainId("s1.g9"), 1, "differs"), bench.output)
    assert bench.ordered() == []


# -- late votes --------------------------------------------------------------------------------------------------


def test_a_vote_that_stays_out_stalls_at_the_limit_after_the_first_one() -> None:
    """And passive replicas are resumed at half of it, in parallel with ordering."""
    bench = Bench()
    record = bench.request()
    assert bench.look(NOW_MS - 5 * LIMIT_MS) == []
    assert bench.look(NOW_MS) == [], "without any vote it may hang whoever executes it"
    bench.vote(record, s1_g1=RIGHT)
    assert bench.look(NOW_MS) == []
    assert bench.look(NOW_MS + LIMIT_MS // 2 - 1) == []
    assert (bench.feeds[P0].is_alert, bench.told()) == (False, [])
    assert bench.look(NOW_MS + LIMIT_MS // 2) == []
    assert bench.feeds[P0].is_alert
    assert not bench.feeds[A0].is_alert
    assert bench.told() == [("sleeper_alerted", {"domain": P0})]
    assert bench.look(NOW_MS + LIMIT_MS - 1) == []
    assert record.stalled_ms is None
    assert bench.look(NOW_MS + LIMIT_MS) == [Stalled(1, 1, [A1], 1, True)]
    assert record.stalled_ms == NOW_MS + LIMIT_MS
    assert bench.told() == [
        ("stall_began", {"sequence": 1, "diverged": False}),
        ("vote_stalled", {"sequence": 1, "contributed": [A1], "count": 1, "late": True}),
    ]


def test_when_the_vote_comes_the_passive_replicas_may_sleep() -> None:
    bench = Bench()
    record = bench.request()
    bench.vote(record, s1_g1=RIGHT)
    bench.look(NOW_MS)
    bench.look(NOW_MS + LIMIT_MS)
    bench.vote(record, s0_g1=RIGHT)
    bench.ordered()
    assert bench.look(NOW_MS + LIMIT_MS + 1) == []
    assert not bench.feeds[P0].is_alert


def test_each_lowest_open_request_has_a_clock_of_its_own() -> None:
    """L12: one late number must not make the next one look late."""
    bench = Bench()
    first, second = bench.request(), bench.request()
    bench.vote(second, s1_g1=RIGHT)
    bench.vote(first, s1_g1=RIGHT)
    bench.look(NOW_MS)
    bench.vote(first, s0_g1=RIGHT)
    assert bench.faults.lowest_open() is second
    assert bench.look(NOW_MS + LIMIT_MS - 1) == []
    assert bench.look(NOW_MS + 2 * LIMIT_MS - 2) == []
    assert [type(entry) for entry in bench.look(NOW_MS + 2 * LIMIT_MS - 1)] == [Stalled]


def test_no_domain_is_late_for_a_while_after_an_activation() -> None:
    """The activated domain must resume and catch up. Otherwise each replacement would be suspected in turn."""
    bench = Bench()
    record = bench.request()
    bench.vote(record, s1_g1=RIGHT)
    bench.look(NOW_MS)
    bench.faults.on_activated(
        NOW_MS,
    )
    assert bench.look(NOW_MS + ACTIVATION_MS - 1) == []
    assert bench.feeds[P0].is_alert
    assert len(bench.look(NOW_MS + ACTIVATION_MS)) == 1


def test_by_default_an_activated_domain_has_more_than_a_second() -> None:
    """An emulated machine takes that long to wake."""
    bench = Bench(settings=FaultSettings(LIMIT_MS, MAX_MS))
    bench.vote(bench.request(), s1_g1=RIGHT)
    bench.look(NOW_MS)
    bench.faults.on_activated(NOW_MS)
    assert bench.look(NOW_MS + 1_000) == []


def test_no_domain_is_late_after_a_pause_of_this_process() -> None:
    """M1: all waiting input is handled first."""
    bench = Bench()
    record = bench.request()
    bench.tick(NOW_MS)
    bench.vote(record, s1_g1=RIGHT)
    bench.look(NOW_MS)
    pause_ms = LIMIT_MS // 2 + 1
    assert bench.tick(NOW_MS + pause_ms) == []
    assert bench.look(NOW_MS + pause_ms + LIMIT_MS - 1) == []
    assert len(bench.look(NOW_MS + pause_ms + LIMIT_MS)) == 1


def test_no_domain_is_late_while_the_silent_ones_send_their_snapshots() -> None:
    """A service that blocks executes nothing meanwhile."""
    bench = Bench()
    bench.rest.is_blocking = True
    bench.rest.begin(StatePoint(1, RECOVERY, (A1,)), 2, NOW_MS)
    bench.vote(bench.request(), s0_g1=RIGHT)
    assert bench.look(NOW_MS) == []
    assert bench.look(NOW_MS + LIMIT_MS) == []
    bench.rest.end(1)
    assert len(bench.look(NOW_MS + 2 * LIMIT_MS)) == 1


def test_slow_votes_are_waited_for_longer_for_a_while_also_if_nothing_is_open_then() -> None:
    bench = Bench()
    bench.faults.clock.note_lag(A0, LIMIT_MS, NOW_MS)
    assert bench.faults.clock.limit_ms == 2 * LIMIT_MS
    bench.look(NOW_MS + HALVING_MS)
    assert bench.faults.clock.limit_ms == LIMIT_MS


def test_if_no_vote_counts_the_round_asks_for_the_whole_threshold() -> None:
    bench = Bench()
    bench.vote(bench.request(), s1_g1=RIGHT)
    bench.look(NOW_MS)
    bench.order(Convicted(A1, 1, "differs", 1))
    assert bench.look(NOW_MS + LIMIT_MS) == [Stalled(1, 2, [], 2, True)]


def test_ticks_that_come_in_time_leave_the_clock_alone() -> None:
    bench = Bench()
    record = bench.request()
    bench.vote(record, s1_g1=RIGHT)
    bench.look(NOW_MS)
    assert bench.tick(NOW_MS) == [], "the first tick of a process is after no pause"
    assert bench.tick(NOW_MS + LIMIT_MS // 2) == []
    assert len(bench.tick(NOW_MS + LIMIT_MS)) == 1


def test_the_first_tick_of_a_process_is_after_no_pause() -> None:
    bench = Bench()
    record = bench.request()
    bench.vote(record, s1_g1=RIGHT)
    bench.look(NOW_MS)
    assert len(bench.tick(NOW_MS + LIMIT_MS)) == 1


# -- votes that diverge ------------------------------------------------------------------------------------------


def test_votes_that_diverge_stall_at_once_and_passive_replicas_are_offered_ahead() -> None:
    """No timeout is needed. All servers have voted, so none lets the others offer first."""
    bench = Bench()
    record = bench.request()
    bench.vote(record, s0_g1=RIGHT, s1_g1=WRONG)
    assert bench.look(NOW_MS) == [Stalled(1, 1, [A0, A1], 1, False), Offer(P0, 1, 1)]
    assert bench.feeds[P0].is_alert
    assert ("stall_began", {"sequence": 1, "diverged": True}) in bench.told()


def test_a_domain_that_has_not_voted_may_still_agree_and_is_not_replaced() -> None:
    """`T - m` less those that are silent, unless they are late."""
    bench = Bench(2)
    record = bench.request()
    bench.vote(record, s0_g1=RIGHT, s1_g1=WRONG)
    assert bench.look(NOW_MS) == [Stalled(1, 1, [A0, A1], 1, False)]
    assert bench.look(NOW_MS + LIMIT_MS - 1) == []
    assert bench.look(NOW_MS + LIMIT_MS) == [Stalled(1, 1, [A0, A1], 2, True)]
    larger = Bench(3)
    larger.vote(larger.request(), s0_g1=RIGHT, s1_g1=WRONG, s2_g1=OTHER)
    assert larger.look(NOW_MS) == [Stalled(1, 1, [A0, A1, A2], 2, False)]


def test_one_domain_at_least_is_asked_for() -> None:
    """Even if the silent ones could make up for what is missing, votes cannot end without another one."""
    bench = Bench(3)
    record = bench.request()
    bench.vote(record, s0_g1=RIGHT, s1_g1=WRONG, s2_g1=WRONG)
    (stalled,) = bench.look(NOW_MS)
    assert stalled == Stalled(1, 1, [A0, A1, A2], 1, False)


def test_the_larger_the_agreement_the_fewer_are_needed() -> None:
    bench = Bench(2)
    record = bench.request()
    bench.vote(record, s0_g1=RIGHT, s1_g1=OTHER, s2_g1=WRONG)
    assert bench.look(NOW_MS)[0] == Stalled(1, 1, [A0, A1, A2], 2, False)
    again = Bench(2)
    record = again.request()
    again.vote(record, s0_g1=RIGHT, s1_g1=WRONG, s2_g1=WRONG)
    assert again.look(NOW_MS)[0] == Stalled(1, 1, [A0, A1, A2], 1, False)


def test_a_request_that_a_restart_has_settled_is_not_open() -> None:
    """No domain votes on it, so it would stall for ever."""
    bench = Bench()
    bench.request()
    bench.buffer.restart_at(1)
    assert bench.faults.lowest_open() is None


# -- again, and not too often --------------------------------------------------------------------------------------


def test_a_stall_is_ordered_again_after_twice_the_time_each_time_up_to_a_bound() -> None:
    """The message may be lost; but a cell that cannot answer must not be kept busy with its stalls."""
    bench = Bench()
    record = bench.request()
    bench.vote(record, s1_g1=RIGHT)
    bench.look(NOW_MS)
    due_ms = NOW_MS + LIMIT_MS
    for wait_ms in (LIMIT_MS, 2 * LIMIT_MS, 4 * LIMIT_MS, MAX_MS, MAX_MS):
        assert len(bench.look(due_ms)) == 1
        assert bench.look(due_ms + wait_ms - 1) == []
        due_ms += wait_ms


def test_however_large_the_bound_a_stall_is_ordered_again_after_256_times_the_limit() -> None:
    settings = FaultSettings(LIMIT_MS, 10**9, DELAY_MS, ACTIVATION_MS, PLAN_MS)
    bench = Bench(settings=settings)
    record = bench.request()
    bench.vote(record, s1_g1=RIGHT)
    bench.look(NOW_MS)
    due_ms = NOW_MS + LIMIT_MS
    for power in (*range(9), 8, 8):
        assert len(bench.look(due_ms)) == 1
        wait_ms = LIMIT_MS * 2**power
        assert bench.look(due_ms + wait_ms - 1) == []
        due_ms += wait_ms


def test_a_round_that_was_answered_and_did_not_help_is_followed_by_the_next_at_once() -> None:
    """Votes still diverge, with the domain that was activated."""
    bench = Bench(2)
    record = bench.request()
    bench.vote(record, s0_g1=RIGHT, s1_g1=OTHER, s2_g1=WRONG)
    bench.look(NOW_MS)
    bench.order(Stalled(1, 1, [A0, A1, A2], 2, False))
    bench.order(Offer(P0, 1, 2))
    assert bench.look(NOW_MS + 1) == [], "one more is to come in this round"
    bench.order(Offer(P1, 1, 2))
    bench.vote(record, s0_g2=RIGHT, s1_g2=OTHER)
    (stalled,) = [entry for entry in bench.look(NOW_MS + 1) if isinstance(entry, Stalled)]
    assert stalled == Stalled(1, 4, [A0, P0, A1, P1, A2], 1, False)
    assert bench.look(NOW_MS + 2) == [], "that one has not been opened yet"


def test_a_round_that_was_open_when_the_next_one_was_asked_for_is_no_answer_to_that() -> None:
    bench = Bench(2)
    record = bench.request()
    bench.vote(record, s0_g1=RIGHT, s1_g1=OTHER, s2_g1=WRONG)
    bench.order(Stalled(1, 1, [A0, A1, A2], 1, False))
    assert len(bench.look(NOW_MS)) == 1
    bench.order(Offer(P1, 1, 2))
    bench.vote(record, s1_g2=OTHER)
    assert bench.look(NOW_MS + 1) == []


def test_a_stall_of_a_later_request_begins_anew() -> None:
    bench = Bench()
    first, second = bench.request(), bench.request()
    for record in (first, second):
        bench.vote(record, s0_g1=RIGHT, s1_g1=WRONG)
    bench.look(NOW_MS)
    bench.vote(first, s0_g2=RIGHT)
    assert [entry.sequence for entry in bench.look(NOW_MS + 1) if isinstance(entry, Stalled)] == [2]
    bench.vote(second, s0_g2=RIGHT)
    assert bench.look(NOW_MS + 2) == []
    assert bench.faults.lowest_open() is None


# -- requests that kill ------------------------------------------------------------------------------------------


@pytest.mark.parametrize("attribute", ["is_held", "is_frozen"])
def test_no_domain_is_resumed_for_a_request_that_is_held_or_frozen(attribute: str) -> None:
    """Activating more can only lose their state."""
    bench = Bench()
    record = bench.request()
    bench.vote(record, s1_g1=RIGHT)
    bench.look(NOW_MS)
    bench.look(NOW_MS + LIMIT_MS // 2)
    assert bench.feeds[P0].is_alert
    setattr(record, attribute, True)
    assert bench.look(NOW_MS + LIMIT_MS) == []
    assert not bench.feeds[P0].is_alert


def test_a_request_that_crashed_a_domain_resumes_no_replica_until_one_survives_it() -> None:
    bench = Bench(2)
    record = bench.request()
    bench.order(Stopped(A1, "killed", 1, 1))
    record.deadly_at = 2
    assert bench.look(NOW_MS) == []
    assert not bench.feeds[P0].is_alert
    bench.vote(record, s0_g1=RIGHT)
    bench.look(NOW_MS)
    assert bench.feeds[P0].is_alert, "too few are active, and one is left"


def test_a_request_without_survivors_is_held_until_a_late_vote_shows_one() -> None:
    """The domains seemed to crash at different requests, so their count held none."""
    bench = Bench(1)
    record = bench.request()
    record.deadly_at, record.dead_on, record.crashes_tolerated = 2, frozenset({0, 1}), 1
    bench.look(NOW_MS)
    assert not record.is_held, "those that are active since before are still there"
    bench.order(Stopped(A0, "killed", 1, 0))
    bench.order(Stopped(A1, "killed", 1, 0))
    bench.output.events.clear()
    bench.look(NOW_MS)
    bench.look(NOW_MS)
    assert record.is_held
    held = [event.data for event in bench.output.events if event.kind == "request_held"]
    assert held == [{"sequence": record.sequence, "through": record.sequence}]
    bench.vote(record, s0_g1=RIGHT)
    bench.look(NOW_MS)
    bench.look(NOW_MS)
    assert not record.is_held
    assert [data for kind, data in bench.told() if kind == "request_released"] == [{"sequence": record.sequence}]


def test_one_domain_tries_a_request_if_the_crashes_may_be_a_single_fault() -> None:
    """The hypervisor of a server with two active domains may have crashed. At worst, one more domain crashes."""
    bench = Bench(1)
    record = bench.request()
    record.deadly_at, record.dead_on, record.crashes_tolerated = 2, frozenset({0}), 1
    bench.order(Stopped(A0, "killed", 1, 0))
    bench.order(Stopped(A1, "killed", 1, 0))
    bench.look(NOW_MS)
    assert (record.is_held, record.scouts) == (False, frozenset()), "nobody is active yet"
    assert not bench.feeds[P0].is_alert
    for passive in (P0, P1):
        bench.order(Promote(passive, bench.cell.sequence))
    bench.look(NOW_MS)
    assert (record.is_held, record.scouts) == (False, frozenset({P1}))
    bench.look(NOW_MS + 60_000)
    assert record.scouts == {P1}, "if it ended too there would be one death too many for another one"
    record.dead_on = frozenset()
    bench.look(NOW_MS + 60_000)
    assert record.scouts == {P0, P1}
    bench.order(Promote(A0, bench.cell.sequence))
    record.dead_on = frozenset({0})
    record.dead_on |= {1}
    bench.look(NOW_MS)
    assert record.is_held


def test_a_rebooting_cell_tries_one_domain_of_the_affected_server_if_no_scout_votes() -> None:
    bench = Bench(1)
    bench.cell.version = FIRST_VERSION_OF_REVIVAL
    record = bench.request()
    record.deadly_at, record.dead_on, record.crashes_tolerated = 2, frozenset({0}), 1
    for crashed, passive in ((A0, P0), (A1, P1)):
        bench.order(Stopped(crashed, "killed", 1, 0))
        bench.order(Promote(passive, bench.cell.sequence))
    bench.look(NOW_MS)
    bench.look(NOW_MS + SETTINGS.activation_ms)
    assert record.scouts == {P1}
    bench.look(NOW_MS + 600_000)
    assert record.scouts == {P0, P1}


SCOUT_WAIT_MS = ACTIVATION_MS + LIMIT_MS


def after_all_voters_stopped(*dead_on: int) -> tuple[Bench, RequestRecord]:
    """Return a rebooting cell of three servers whose passive replicas are active now, and the blamed request."""
    bench = Bench(2)
    bench.cell.version = FIRST_VERSION_OF_REVIVAL
    record = bench.request()
    for crashed, passive in ((A0, P0), (A1, P1), (A2, P2)):
        bench.order(Stopped(crashed, "killed", 1, 0))
        bench.order(Promote(passive, bench.cell.sequence))
    record.deadly_at, record.dead_on, record.crashes_tolerated = bench.cell.domains[P0].since, frozenset(dead_on), 2
    bench.look(NOW_MS)
    return bench, record


def test_a_second_scout_is_added_when_the_first_has_had_time_to_resume_and_vote() -> None:
    bench, record = after_all_voters_stopped(0)
    bench.look(NOW_MS + SCOUT_WAIT_MS - 1)
    assert record.scouts == {P1}
    bench.look(NOW_MS + SCOUT_WAIT_MS)
    assert record.scouts == {P1, P2}


def test_only_one_domain_of_the_affected_servers_is_ever_tried() -> None:
    bench, record = after_all_voters_stopped(0, 1)
    due_ms = NOW_MS + SCOUT_WAITS_MAX * SCOUT_WAIT_MS
    bench.look(due_ms - 1)
    assert record.scouts == {P2}
    bench.look(due_ms)
    assert record.scouts == {P0, P2}
    bench.order(Stopped(P0, "killed", 1, 0))
    bench.look(due_ms + 1)
    assert P1 not in record.scouts


def test_more_contradictions_than_faults_resume_no_replica() -> None:
    bench = Bench()
    record = bench.request()
    bench.vote(record, s0_g1=RIGHT, s1_g1=WRONG, s0_g2=OTHER, s1_g2=b"x" * 32)
    assert bench.look(NOW_MS) == []
    assert bench.look(NOW_MS + LIMIT_MS) == [], "however long that lasts"
    assert not bench.feeds[P0].is_alert


def test_with_too_few_active_domains_passive_replicas_are_awake_whether_something_is_open_or_not() -> None:
    """Asked of the order alone."""
    bench = Bench()
    bench.look(NOW_MS)
    assert not bench.feeds[P0].is_alert
    bench.order(Stopped(A1, "killed", 0, 0))
    bench.look(NOW_MS)
    assert bench.feeds[P0].is_alert
    bench.request()
    bench.look(NOW_MS)
    assert bench.feeds[P0].is_alert


def test_only_an_existing_passive_replica_is_reported_as_resumed_and_only_once() -> None:
    bench = Bench()
    bench.order(Stopped(A1, "killed", 0, 0))
    bench.feeds[P0].is_linked = False
    bench.look(NOW_MS)
    assert bench.feeds[P0].is_alert, "as soon as it is"
    assert bench.told() == []
    bench.feeds[P0].is_alert, bench.feeds[P0].is_linked = False, True
    bench.look(NOW_MS)
    bench.look(NOW_MS)
    assert bench.told() == [("sleeper_alerted", {"domain": P0})]


# -- rounds ------------------------------------------------------------------------------------------------------


def test_a_round_brings_votes_again_that_its_opener_lacked() -> None:
    bench = Bench()
    record = bench.request()
    bench.vote(record, s0_g1=RIGHT, s1_g1=WRONG)
    bench.open_round(Stalled(1, 1, [A1], 1, True), NOW_MS)
    assert bench.output.broadcasts == [Votes(A0, [1], RIGHT)]
    assert record.stalled_ms == NOW_MS
    assert ("stall_began", {"sequence": 1, "diverged": False}) in bench.told()


def test_a_result_that_is_stable_here_ends_the_stall_elsewhere() -> None:
    """Deviates from the thesis: saves activations."""
    bench = Bench()
    record = bench.request()
    bench.vote(record, s0_g1=RIGHT, s1_g1=RIGHT)
    bench.open_round(Stalled(1, 1, [A0, A1], 1, True), NOW_MS)
    assert bench.output.broadcasts == [StableNotice([1], RIGHT)]
    assert bench.ordered() == [], "no domain is needed for it"
    assert record.stalled_ms is None


def test_a_skip_is_not_sent_as_a_result() -> None:
    """A peer that has not delivered it yet would answer its client with it."""
    bench = Bench()
    record = bench.request()
    bench.voter.record_skip(record)
    bench.open_round(Stalled(1, 1, [A0, A1], 1, True), NOW_MS)
    assert bench.output.broadcasts == []


def test_a_server_whose_domain_has_voted_lets_others_offer_first() -> None:
    bench = Bench()
    record = bench.request()
    bench.vote(record, s0_g1=RIGHT)
    bench.open_round(Stalled(1, 1, [A0], 1, True), NOW_MS)
    assert bench.ordered() == []
    assert bench.faults.next_due_ms(NOW_MS) == NOW_MS + DELAY_MS
    bench.faults.offer(NOW_MS + DELAY_MS - 1, bench.output)
    assert bench.ordered() == []
    bench.faults.offer(NOW_MS + DELAY_MS, bench.output)
    assert bench.ordered() == [Offer(P0, 1, 2)]
    assert ("offer_ordered", {"domain": P0, "round": 1}) in bench.told()
    bench.faults.offer(NOW_MS + DELAY_MS + 1, bench.output)
    assert bench.ordered() == [], "once"
    assert bench.faults.next_due_ms(NOW_MS + DELAY_MS) is None


def test_a_server_whose_domain_is_the_silent_one_offers_at_once() -> None:
    bench = Bench()
    record = bench.request()
    bench.vote(record, s1_g1=RIGHT)
    bench.open_round(Stalled(1, 1, [A1], 1, True), NOW_MS)
    assert bench.ordered() == [Offer(P0, 1, 2)]
    assert bench.faults.next_due_ms(NOW_MS) is None


def test_in_a_round_for_any_number_a_server_with_an_active_domain_waits_and_one_without_does_not() -> None:
    """The server whose domain died offers first: its passive replica is nearest."""
    bench = Bench()
    bench.open_round(Stopped(A1, "killed", 0, 0), NOW_MS)
    assert bench.ordered() == []
    assert bench.faults.next_due_ms(NOW_MS) == NOW_MS + DELAY_MS
    without = Bench()
    without.open_round(Stopped(A0, "killed", 0, 0), NOW_MS)
    assert without.ordered() == [Offer(P0, 1, 1)]
    assert without.feeds[P0].is_alert


def test_in_each_round_a_passive_replica_is_offered_again() -> None:
    """Its former offer may have come too late."""
    bench = Bench(2)
    record = bench.request()
    bench.vote(record, s1_g1=RIGHT)
    bench.open_round(Stalled(1, 1, [A1], 1, True), NOW_MS)
    assert bench.ordered() == [Offer(P0, 1, 2)]
    bench.open_round(Stalled(1, 2, [A1], 1, True), NOW_MS + 500)
    assert bench.ordered() == [Offer(P0, 2, 3)]


def test_no_replica_is_offered_when_the_round_has_enough() -> None:
    bench = Bench()
    record = bench.request()
    bench.vote(record, s0_g1=RIGHT)
    bench.open_round(Stalled(1, 1, [A0], 1, True), NOW_MS)
    bench.order(Offer(P1, 1, 2))
    bench.faults.offer(NOW_MS + DELAY_MS, bench.output)
    assert bench.ordered() == []
    assert bench.faults.next_due_ms(NOW_MS) is None


@pytest.mark.parametrize("attribute", ["is_held", "stable_digest"])
def test_no_replica_is_offered_for_a_request_that_needs_none(attribute: str) -> None:
    bench = Bench()
    record = bench.request()
    bench.vote(record, s0_g1=RIGHT)
    bench.open_round(Stalled(1, 1, [A0], 1, True), NOW_MS)
    setattr(record, attribute, RIGHT)
    bench.faults.offer(NOW_MS + DELAY_MS, bench.output)
    assert bench.ordered() == []


def test_in_a_round_for_a_number_that_is_stable_by_now_passive_replicas_are_offered_if_too_few_are_active() -> None:
    """No other one is opened while it is open."""
    bench = Bench()
    record = bench.request()
    bench.vote(record, s0_g1=RIGHT)
    bench.open_round(Stalled(1, 1, [A0], 1, True), NOW_MS)
    bench.vote(record, s1_g1=RIGHT)
    bench.order(Stopped(A1, "killed", 0, 2))
    bench.faults.offer(NOW_MS + DELAY_MS, bench.output)
    assert bench.ordered() == [Offer(P0, 1, 3)]


def test_no_replica_is_offered_for_a_request_that_was_dropped() -> None:
    """Its round stays open where the cell state came from a peer."""
    bench = Bench()
    bench.vote(bench.request(), s0_g1=RIGHT)
    bench.open_round(Stalled(1, 1, [A0], 1, True), NOW_MS)
    bench.requests.drop_through(1)
    bench.faults.offer(NOW_MS + DELAY_MS, bench.output)
    assert bench.ordered() == []


def test_no_replica_is_offered_in_a_general_round_once_enough_are_active() -> None:
    """A planner or an operator may have been quicker than the offers."""
    bench = Bench()
    bench.open_round(Stopped(A1, "killed", 0, 0), NOW_MS)
    bench.order(Promote(P1, 1))
    bench.faults.offer(NOW_MS + DELAY_MS, bench.output)
    assert bench.ordered() == []


def test_a_general_round_reports_the_lowest_open_request_as_stalled() -> None:
    bench = Bench()
    lowest, _ = bench.request(), bench.request()
    bench.open_round(Stopped(A1, "killed", 0, 2), NOW_MS)
    assert lowest.stalled_ms == NOW_MS
    assert ("stall_began", {"sequence": 1, "diverged": False}) in bench.told()


def test_a_round_wakes_passive_replicas_if_too_few_are_active_and_the_number_is_not_held() -> None:
    """A held request waits for an operator, because it would crash every domain that receives it."""
    for entry, is_held, is_woken in (
        (Stalled(1, 1, [A0], 1, True), False, False),
        (Stopped(A1, "killed", 0, 1), False, True),
        (Stopped(A1, "killed", 0, 1), True, False),
    ):
        bench = Bench()
        bench.request().is_held = is_held
        bench.open_round(entry, NOW_MS)
        assert bench.feeds[P0].is_alert is is_woken


def test_a_server_that_begins_while_a_round_is_open_offers_at_once() -> None:
    """It has not seen it being opened."""
    bench = Bench()
    bench.request()
    bench.order(Stalled(1, 1, [A0], 1, True))
    bench.faults.offer(NOW_MS, bench.output)
    assert bench.ordered() == [Offer(P0, 1, 2)]


@pytest.mark.parametrize("why", ["gone", "not linked", "unknown"])
def test_a_passive_replica_that_is_not_there_is_not_offered(why: str) -> None:
    bench = Bench()
    if why == "gone":
        bench.feeds[P0].power = Power.GONE
    elif why == "not linked":
        bench.feeds[P0].is_linked = False
    else:
        fresh = domain_id(0, 9)
        bench.feeds.clear()
        bench.feeds[fresh] = Feed(fresh, Role.PASSIVE, FEED, 10)
        bench.feeds[fresh].on_linked(1, 0)
    record = bench.request()
    bench.vote(record, s1_g1=RIGHT)
    (effect,) = apply(bench.cell, 2, Entry(0, 1, 2, encode_entry(Stalled(1, 1, [A1, A0], 1, True))))
    assert isinstance(effect, RoundOpened)
    bench.faults.on_round_opened(effect, NOW_MS, bench.output)
    bench.faults.offer(NOW_MS + LIMIT_MS, bench.output)
    assert bench.ordered() == []


def test_a_stall_that_was_read_from_the_log_is_timed_from_the_first_tick() -> None:
    bench = Bench()
    record = bench.request()
    bench.open_round(Stalled(1, 1, [A1], 1, True), now_ms=0)
    bench.look(NOW_MS)
    assert record.stalled_ms == NOW_MS


def test_a_suspected_passive_replica_comes_forward_when_no_clean_one_of_the_cell_has() -> None:
    """And before the next round, which would have it wait again."""
    bench = Bench()
    bench.order(Suspected(P0, "late", 0))
    record = bench.request()
    bench.vote(record, s1_g1=RIGHT)
    bench.open_round(Stalled(2, 2, [A1], 1, True), NOW_MS)
    assert bench.ordered() == []
    assert bench.faults.next_due_ms(NOW_MS) == NOW_MS + LIMIT_MS // 2
    bench.order(Suspected(P1, "late", 0))
    assert bench.faults.next_due_ms(NOW_MS) == NOW_MS, "there is no clean one"
    bench.faults.offer(NOW_MS, bench.output)
    assert bench.ordered() == [Offer(P0, 1, 4)]


def test_a_suspected_passive_replica_is_not_offered_ahead() -> None:
    bench = Bench()
    bench.order(Suspected(P0, "late", 0))
    record = bench.request()
    bench.vote(record, s0_g1=RIGHT, s1_g1=WRONG)
    assert bench.look(NOW_MS) == [Stalled(2, 2, [A0, A1], 1, False)]


def test_an_early_offer_is_repeated_only_if_it_was_lost() -> None:
    bench = Bench()
    record = bench.request()
    bench.vote(record, s0_g1=RIGHT, s1_g1=WRONG)
    assert Offer(P0, 1, 1) in bench.look(NOW_MS)
    bench.open_round(Stalled(1, 1, [A0, A1], 1, False), NOW_MS)
    assert bench.ordered() == []
    assert bench.faults.next_due_ms(NOW_MS) == NOW_MS + LIMIT_MS // 2
    bench.faults.offer(NOW_MS + LIMIT_MS // 2, bench.output)
    assert bench.ordered() == [Offer(P0, 1, 2)]


def test_a_passive_replica_is_offered_ahead_once_however_often_the_round_is_asked_for() -> None:
    """It is offered again when the round is there."""
    bench = Bench()
    bench.vote(bench.request(), s0_g1=RIGHT, s1_g1=WRONG)
    assert Offer(P0, 1, 1) in bench.look(NOW_MS)
    assert [type(entry) for entry in bench.look(NOW_MS + LIMIT_MS)] == [Stalled]


def test_no_early_offer_is_made_while_a_voter_is_silent_or_another_round_is_open() -> None:
    silent = Bench(2)
    record = silent.request()
    silent.vote(record, s0_g1=RIGHT, s1_g1=WRONG)
    assert [type(entry) for entry in silent.look(NOW_MS)] == [Stalled]
    searching = Bench(2)
    record = searching.request()
    searching.order(Stalled(1, 1, [], 1, True))
    searching.vote(record, s0_g1=RIGHT, s1_g1=WRONG, s2_g1=OTHER)
    assert [type(entry) for entry in searching.look(NOW_MS)] == [Stalled]


def test_a_round_of_another_server_gets_its_time_too() -> None:
    """No server asks for the next round before this one could have helped."""
    bench = Bench()
    record = bench.request()
    bench.vote(record, s1_g1=RIGHT)
    bench.look(NOW_MS)
    assert len(bench.look(NOW_MS + LIMIT_MS)) == 1
    bench.open_round(Stalled(1, 1, [A1], 1, True), NOW_MS + LIMIT_MS + 90)
    bench.ordered()
    assert bench.look(NOW_MS + 2 * LIMIT_MS + 89) == []
    assert len(bench.look(NOW_MS + 2 * LIMIT_MS + 90)) == 1


# -- back to normal ----------------------------------------------------------------------------------------------


def suspect_active(bench: Bench) -> None:
    bench.order(Suspected(A1, "no vote", 0))


def test_the_lowest_live_server_orders_the_next_step_when_roles_were_quiet_for_a_while() -> None:
    bench = Bench()
    suspect_active(bench)
    assert bench.tick(NOW_MS) == []
    assert bench.tick(NOW_MS + PLAN_MS - 1) == []
    assert bench.tick(NOW_MS + PLAN_MS) == [Promote(P1, 1)]
    (event,) = [data for kind, data in bench.told() if kind == "role_planned"]
    assert (event["domain"], event["to"]) == (P1, "active")
    assert event["reason"]
    assert bench.tick(NOW_MS + 3 * PLAN_MS) == [], "nothing was ordered since"
    bench.request()
    assert bench.tick(NOW_MS + 3 * PLAN_MS + 1) == [Promote(P1, 2)], "that one was lost"
    bench.request()
    assert bench.tick(NOW_MS + 4 * PLAN_MS) == []
    assert len(bench.tick(NOW_MS + 4 * PLAN_MS + 1)) == 1


def test_by_default_the_next_step_waits_for_a_while_too() -> None:
    """What a fault has begun is to end first."""
    bench = Bench(settings=FaultSettings(LIMIT_MS, MAX_MS))
    suspect_active(bench)
    assert bench.tick(NOW_MS) == []


def test_the_others_plan_nothing_unless_the_lowest_one_has_left() -> None:
    bench = Bench(2, server=1)
    suspect_active(bench)
    bench.tick(NOW_MS)
    assert bench.tick(NOW_MS + PLAN_MS) == []
    bench.order(ServerLeft(0, True))
    bench.tick(NOW_MS + PLAN_MS)
    assert [type(entry) for entry in bench.tick(NOW_MS + 2 * PLAN_MS)] == [Promote]


def three_active(stable_votes: bool) -> Bench:
    """A cell of two servers in which three domains are active."""
    bench = Bench()
    bench.order(Promote(P1, 0))
    record = bench.request()
    if stable_votes:
        bench.vote(record, s0_g1=RIGHT, s1_g1=RIGHT)
    return bench


def test_a_surplus_domain_is_demoted_when_the_others_have_voted_on_the_newest_result() -> None:
    """Otherwise the next request would stall for want of the one demoted."""
    bench = three_active(stable_votes=True)
    bench.tick(NOW_MS)
    assert bench.tick(NOW_MS + PLAN_MS) == [Demote(P1, 2)]
    (event,) = [data for kind, data in bench.told() if kind == "role_planned"]
    assert event["to"] == "passive"


def test_only_the_newest_number_that_is_stable_tells_who_can_vote() -> None:
    bench = three_active(stable_votes=True)
    newest = bench.request()
    bench.vote(newest, s0_g1=RIGHT, s1_g2=RIGHT)
    bench.request()
    bench.tick(NOW_MS)
    assert bench.tick(NOW_MS + PLAN_MS) == []
    bench.vote(newest, s1_g1=RIGHT)
    assert [type(entry) for entry in bench.tick(NOW_MS + PLAN_MS)] == [Demote]


def test_the_oldest_number_that_is_kept_is_looked_at_too() -> None:
    bench = three_active(stable_votes=True)
    record = bench.requests.get(2)
    assert record is not None
    bench.requests.drop_through(1)
    record.votes = {A0: RIGHT, P1: RIGHT}
    bench.tick(NOW_MS)
    assert bench.tick(NOW_MS + PLAN_MS) == []


def test_without_a_stable_request_a_demotion_waits_for_no_vote() -> None:
    bench = three_active(stable_votes=True)
    bench.requests.drop_through(2)
    bench.tick(NOW_MS)
    assert bench.tick(NOW_MS + PLAN_MS) == [Demote(P1, 2)]


def test_no_domain_is_demoted_while_a_request_stalls() -> None:
    """A domain that was activated for it must be able to vote. A held request is the exception."""
    bench = three_active(stable_votes=True)
    stalled = bench.request()
    stalled.stalled_ms = NOW_MS
    bench.tick(NOW_MS)
    assert bench.tick(NOW_MS + PLAN_MS) == []
    stalled.is_held = True
    assert [type(entry) for entry in bench.tick(NOW_MS + PLAN_MS)] == [Demote]


def test_a_promotion_does_not_wait_for_a_stall() -> None:
    bench = Bench()
    suspect_active(bench)
    bench.request().stalled_ms = NOW_MS
    bench.tick(NOW_MS)
    assert [type(entry) for entry in bench.tick(NOW_MS + PLAN_MS)] == [Promote]


def test_more_active_domains_may_be_wanted() -> None:
    """`extra_active`, for services whose replicas are slow at times."""
    settings = FaultSettings(LIMIT_MS, MAX_MS, DELAY_MS, ACTIVATION_MS, PLAN_MS, extra_active=1)
    bench = Bench(settings=settings)
    assert bench.tick(NOW_MS) == [Promote(P0, 0)]


def test_roles_as_they_should_be_are_left_alone() -> None:
    bench = Bench()
    bench.tick(NOW_MS)
    assert bench.tick(NOW_MS + PLAN_MS) == []
    assert bench.told() == []


# -- other modes, large requests and overloaded hosts ------------------------------------------------------------


def test_nothing_stalls_in_a_mode_without_voting() -> None:
    bench = Bench()
    bench.vote(bench.request(), s1_g1=RIGHT)
    bench.cell.mode = mode_of("crash", 1)
    assert bench.look(NOW_MS) + bench.look(NOW_MS + MAX_MS) == []


@pytest.mark.parametrize("excuse", ["overload", "best effort"])
def test_a_late_vote_that_has_an_excuse_stalls_without_a_suspicion(excuse: str) -> None:
    bench = Bench()
    bench.vote(bench.request(), s0_g1=RIGHT)
    if excuse == "overload":
        bench.faults.overload.on_report(1, NOW_MS)
    else:
        bench.cell.mode = mode_of("spare", 1, "best-effort")
    bench.look(NOW_MS)
    assert bench.look(NOW_MS + LIMIT_MS) == [Stalled(1, 1, [A0], 1, False)]


def test_the_payload_the_reply_and_the_update_together_extend_the_timeout() -> None:
    bench = Bench()
    record = bench.request()
    record.payload_bytes = 1 << 19
    record.values[RIGHT] = (bytes(1 << 18), bytes(1 << 18))
    bench.vote(record, s0_g1=RIGHT)
    bench.look(NOW_MS)
    assert bench.look(NOW_MS + LIMIT_MS + MS_PER_MIB - 1) == []
    assert len(bench.look(NOW_MS + LIMIT_MS + MS_PER_MIB)) == 1


def test_a_request_just_below_one_mib_gets_no_extra_time() -> None:
    bench = Bench()
    record = bench.request()
    record.payload_bytes = (1 << 20) - 1
    bench.vote(record, s0_g1=RIGHT)
    bench.look(NOW_MS)
    assert len(bench.look(NOW_MS + LIMIT_MS)) == 1


def test_under_best_effort_determinism_no_domain_is_late_while_agreeing_votes_wait_for_their_entry() -> None:
    bench = Bench()
    bench.cell.mode = mode_of("spare", 1, "best-effort")
    record = bench.request()
    bench.vote(record, s0_g1=RIGHT)
    bench.look(NOW_MS)
    bench.look(NOW_MS + LIMIT_MS // 2)
    record.votes[A1] = RIGHT
    assert bench.look(NOW_MS + MAX_MS) == []
    assert not bench.feeds[P0].is_alert
    del record.votes[A1]
    assert bench.look(NOW_MS + MAX_MS + LIMIT_MS - 1) == [], "the time of that wait does not count later"


@pytest.mark.parametrize(
    ("is_best_effort", "has_failed", "demoted"), [(True, False, A1), (True, True, P0), (False, False, P0)]
)
@pytest.mark.parametrize("open_count", [0, 1])
def test_under_best_effort_determinism_the_outvoted_domain_is_demoted_instead_of_one_that_is_needed(
    is_best_effort: bool, has_failed: bool, demoted: DomainId, open_count: int
) -> None:
    bench = Bench()
    bench.cell.mode = mode_of("spare", 1, "best-effort" if is_best_effort else "strict")
    record = bench.request()
    record.votes, record.stable_digest = {A0: RIGHT, P0: RIGHT, A1: WRONG}, RIGHT
    record.failure = Outcome.DISPUTED if has_failed else None
    bench.order(Promote(P0, 1))
    for _ in range(open_count):
        bench.request()
    bench.tick(NOW_MS)
    assert bench.tick(NOW_MS + PLAN_MS) == [Demote(demoted, bench.cell.sequence)]


def test_an_activation_restores_a_timeout_that_long_waits_had_reset() -> None:
    faults = Bench().faults
    faults.clock.note_lag(A1, MAX_MS, 0)
    faults.clock.note_wait(TIMEOUT_MS)
    assert faults.clock.limit_ms == LIMIT_MS
    faults.on_activated(NOW_MS)
    assert faults.clock.limit_ms == MAX_MS


def test_a_tick_proposes_an_offer_that_has_become_due() -> None:
    bench = Bench()
    bench.vote(bench.request(), s0_g1=RIGHT)
    bench.open_round(Stalled(1, 1, [A0], 1, True), NOW_MS)
    assert bench.ordered() == []
    assert bench.tick(NOW_MS + DELAY_MS) == [Offer(P0, 1, 2)]


def test_the_stall_clock_stops_when_no_request_is_open() -> None:
    """Otherwise idle time would count as time spent waiting for votes."""
    bench = Bench()
    record = bench.request()
    bench.vote(record, s0_g1=RIGHT)
    bench.look(NOW_MS)
    assert bench.faults.clock.is_running
    bench.vote(record, s1_g1=RIGHT)
    bench.look(NOW_MS)
    assert not bench.faults.clock.is_running
