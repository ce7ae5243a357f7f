"""How values travel between servers: when they are fetched and when pushed.

Source: docs/internals/rules.md, M10.
"""

import pytest

from agreement.paxos.messages import ServerLeft
from replica_manager.core.cell.state import CellState
from replica_manager.core.cell.transitions.apply import apply
from replica_manager.core.execution.feed import Feed, FeedSettings
from replica_manager.core.execution.request_log import RequestLog, RequestRecord
from replica_manager.core.execution.update_buffer import UpdateBuffer
from replica_manager.core.output import CoreOutput
from replica_manager.core.voting import value_exchange
from replica_manager.core.voting.value_exchange import ValueExchange
from replica_manager.core.voting.vote_count import vote_digest
from replica_manager.core.voting.voter import Voter
from replica_manager.protocol.identifiers import ClientId, DomainId
from replica_manager.protocol.modes import mode_of
from replica_manager.protocol.peer_messages import FetchResult, ManagerMessage, Result
from replica_manager.protocol.roles import Role

A0, A1, A2, P0 = (DomainId(name) for name in ("s0.g1", "s1.g1", "s2.g1", "s0.g2"))
REPLY, UPDATE = b"reply", b"update"
RIGHT, WRONG = vote_digest(REPLY, UPDATE), vote_digest(b"wrong", b"")
TIMEOUT_MS, NOW_MS = 100, 5_000
FEED = FeedSettings(10, 10_000, 1000, 5_000, False)


class Bench:
    """One server of a cell with three."""

    def __init__(self, server: int = 0) -> None:
        self.cell = CellState(2, 100)
        self.requests = RequestLog()
        self.feeds = {
            record.domain: Feed(record.domain, record.role, FEED, 10) for record in self.cell.domains_of(server)
        }
        for feed in self.feeds.values():
            feed.on_linked(1, 0)
        self.completed: list[int] = []
        self.voter = Voter(
            self.cell,
            self.requests,
            UpdateBuffer(),
            lambda record: self.completed.append(record.sequence),
            print,
            lambda _domain, _lag_ms: None,
            lambda _record: None,
            None,
        )
        self.learners: set[int] = set()
        self.values = ValueExchange(server, self.cell, self.requests, self.feeds, self.learners, TIMEOUT_MS)
        self.values.on_roles_changed()
        self.output = CoreOutput()

    def deliver(self) -> RequestRecord:
        sequence = self.requests.last + 1
        record = RequestRecord(sequence, ClientId(bytes(24)), 1, 1, bytes(32), b"p")
        self.requests.append(sequence, record)
        return record

    def stable(self, *voters: DomainId) -> RequestRecord:
        """Return a request that is stable by a notice, and on which these domains have voted."""
        record = self.deliver()
        record.votes = dict.fromkeys(voters, RIGHT)
        record.stable_digest = RIGHT
        return record

    def retire(self, domain: DomainId) -> None:
        self.cell.table.change(self.cell.domains[domain], Role.RETIRED, "killed", 1)
        self.values.on_roles_changed()

    def ask(self, record: RequestRecord) -> list[int]:
        """Ask for the value if that is due, and return the servers that are asked."""
        self.values.maybe_ask(record, self.output)
        return self.asked()

    def tick(self, now_ms: int) -> list[int]:
        self.values.on_timer(now_ms, self.voter, self.output)
        return self.asked()

    def asked(self) -> list[int]:
        assert all(isinstance(message, FetchResult) and message.digest == RIGHT for _, message in self.output.sends)
        found = [receiver for receiver, _ in self.output.sends]
        self.output.sends.clear()
        return found

    def sent(self) -> list[tuple[int, ManagerMessage]]:
        found = list(self.output.sends)
        self.output.sends.clear()
        return found


# -- asking ------------------------------------------------------------------------------------------------------


def test_a_value_that_no_local_domain_will_produce_is_fetched_at_once_from_a_voter() -> None:
    """The own domain has said something else."""
    bench = Bench()
    record = bench.stable(A2)
    record.votes[A1] = WRONG
    bench.feeds[A0].confirmed = 1
    assert bench.ask(record) == [2]
    assert bench.ask(record) == [], "once"


@pytest.mark.parametrize(
    ("is_linked", "role", "confirmed", "is_asked"),
    [
        (True, Role.ACTIVE, 0, False),
        (True, Role.ACTIVE, 1, True),
        (False, Role.ACTIVE, 0, True),
        (True, Role.PASSIVE, 0, True),
    ],
)
def test_a_domain_here_that_is_still_to_execute_it_is_waited_for(
    is_linked: bool, role: Role, confirmed: int, is_asked: bool
) -> None:
    bench = Bench()
    record = bench.stable(A1)
    del bench.feeds[P0]
    bench.feeds[A0].is_linked, bench.feeds[A0].role, bench.feeds[A0].confirmed = is_linked, role, confirmed
    assert bench.ask(record) == ([1] if is_asked else [])


def test_a_domain_that_is_late_is_waited_for_only_so_long() -> None:
    bench = Bench()
    record = bench.stable(A1)
    assert bench.ask(record) == []
    assert bench.tick(NOW_MS) == []
    assert bench.tick(NOW_MS + TIMEOUT_MS - 1) == []
    assert bench.tick(NOW_MS + TIMEOUT_MS) == [1]


def test_each_time_another_one_is_asked_since_a_message_may_be_lost() -> None:
    bench = Bench()
    bench.feeds[A0].confirmed = 1
    bench.tick(NOW_MS)
    record = bench.stable(A1, A2)
    assert bench.ask(record) == [1]
    assert bench.tick(NOW_MS + TIMEOUT_MS - 1) == []
    assert bench.tick(NOW_MS + TIMEOUT_MS) == [2]
    assert bench.tick(NOW_MS + 2 * TIMEOUT_MS - 1) == []
    assert bench.tick(NOW_MS + 2 * TIMEOUT_MS) == [1]


def test_of_a_number_known_from_a_notice_alone_any_other_live_server_may_have_the_value() -> None:
    bench = Bench()
    bench.feeds[A0].confirmed = 1
    record = bench.stable()
    assert bench.ask(record) == [1]
    assert bench.tick(TIMEOUT_MS) == [2]
    apply(bench.cell, 1, ServerLeft(1, True))
    assert bench.tick(2 * TIMEOUT_MS) == [2]


def test_no_value_is_fetched_if_no_peer_is_left() -> None:
    bench = Bench()
    bench.feeds[A0].confirmed = 1
    for number, server in enumerate((1, 2), 1):
        apply(bench.cell, number, ServerLeft(server, True))
    record = bench.stable(A0)
    assert bench.ask(record) == []


def test_this_server_and_departed_ones_are_not_asked() -> None:
    bench = Bench()
    bench.feeds[A0].confirmed = 1
    record = bench.stable(A0, A1, A2)
    apply(bench.cell, 1, ServerLeft(1, True))
    assert bench.ask(record) == [2]


def test_a_server_without_an_active_domain_is_sent_values_and_asks_only_if_one_does_not_come() -> None:
    """It is still on its way when the votes have just come."""
    bench = Bench()
    bench.retire(A0)
    del bench.feeds[A0]
    record = bench.stable(A1)
    assert bench.ask(record) == []
    assert bench.tick(NOW_MS) == []
    assert bench.tick(NOW_MS + 1) == [1]
    other = Bench()
    del other.feeds[A0]
    other.stable(A1)
    assert other.tick(NOW_MS) == [1], "nobody sends it anything unasked"


def test_only_so_many_values_are_asked_for_at_a_time(monkeypatch: pytest.MonkeyPatch) -> None:
    """The oldest first."""
    monkeypatch.setattr(value_exchange, "MISSING_MAX", 2)
    bench = Bench()
    bench.feeds[A0].confirmed = 9
    records = [bench.stable(A1) for _ in range(3)]
    assert [bench.ask(record) for record in records] == [[1], [1], []]
    assert [record.sequence for record in bench.voter.wanting_value(2)] == [1, 2]
    records[0].is_complete = True
    assert bench.tick(NOW_MS) == [1, 1]


def test_a_value_that_arrived_meanwhile_is_not_fetched() -> None:
    bench = Bench()
    bench.feeds[A0].confirmed = 1
    record = bench.stable(A1)
    assert bench.ask(record) == [1]
    bench.values.take(Result(1, REPLY, UPDATE), bench.voter)
    assert bench.completed == [1]
    assert bench.tick(NOW_MS) == []


# -- taking ------------------------------------------------------------------------------------------------------


def test_a_value_is_taken_if_it_is_the_stable_one_or_nothing_is_stable_yet() -> None:
    """It may come before the last vote."""
    bench = Bench()
    record = bench.deliver()
    bench.values.take(Result(1, REPLY, UPDATE), bench.voter)
    assert record.values == {RIGHT: (REPLY, UPDATE)}
    assert bench.completed == []
    record.stable_digest = WRONG
    bench.values.take(Result(1, b"other", b""), bench.voter)
    assert list(record.values) == [RIGHT]
    bench.values.take(Result(1, b"wrong", b""), bench.voter)
    assert bench.completed == [1]
    bench.values.take(Result(1, REPLY, b"late"), bench.voter)
    assert len(record.values) == 2
    bench.values.take(Result(7, REPLY, UPDATE), bench.voter)


# -- sending -----------------------------------------------------------------------------------------------------


def test_a_peer_that_asks_gets_the_value_of_that_digest() -> None:
    bench = Bench()
    record = bench.deliver()
    record.values = {RIGHT: (REPLY, UPDATE)}
    bench.values.answer(2, FetchResult(1, RIGHT), bench.output)
    bench.values.answer(1, FetchResult(1, WRONG), bench.output)
    bench.values.answer(1, FetchResult(2, RIGHT), bench.output)
    assert bench.sent() == [(2, Result(1, REPLY, UPDATE))]


def test_the_lowest_live_server_that_has_voted_sends_to_those_without_a_domain() -> None:
    """Otherwise a server without one would ask for every value, one by one."""
    bench = Bench()
    bench.retire(A2)
    record = bench.stable(A0, A1)
    record.values = {RIGHT: (REPLY, UPDATE)}
    bench.values.push(record, bench.output)
    assert bench.sent() == [(2, Result(1, REPLY, UPDATE))]
    second = Bench(1)
    second.retire(A2)
    record = second.stable(A0, A1)
    record.values = {RIGHT: (REPLY, UPDATE)}
    second.values.push(record, second.output)
    assert second.sent() == []
    record.votes[A0] = WRONG
    second.values.push(record, second.output)
    assert second.sent() == [(2, Result(1, REPLY, UPDATE))]


def test_when_the_lowest_has_left_the_next_one_sends() -> None:
    bench = Bench(1)
    bench.retire(A2)
    record = bench.stable(A0, A1)
    record.values = {RIGHT: (REPLY, UPDATE)}
    apply(bench.cell, 1, ServerLeft(0, True))
    bench.values.on_roles_changed()
    bench.values.push(record, bench.output)
    assert bench.sent() == [(2, Result(1, REPLY, UPDATE))]


def test_learners_are_sent_values_too_and_no_server_sends_to_itself() -> None:
    """They are in no quorum, and have no domain that votes."""
    bench = Bench()
    bench.learners.update({7, 8})
    bench.values.on_roles_changed()
    record = bench.stable(A0)
    record.values = {RIGHT: (REPLY, UPDATE)}
    bench.values.push(record, bench.output)
    assert [receiver for receiver, _ in bench.sent()] == [7, 8]
    alone = Bench()
    alone.retire(A0)
    record = alone.stable(A0)
    record.values = {RIGHT: (REPLY, UPDATE)}
    alone.values.push(record, alone.output)
    assert alone.sent() == []


def test_nothing_is_pushed_if_every_server_has_a_domain_or_none_has_voted() -> None:
    bench = Bench()
    record = bench.stable(A0)
    record.values = {RIGHT: (REPLY, UPDATE)}
    bench.values.push(record, bench.output)
    assert bench.sent() == []
    bench.retire(A2)
    record.votes.clear()
    bench.values.push(record, bench.output)
    assert bench.sent() == []
    record.votes[A0], record.stable_digest = RIGHT, None
    bench.values.push(record, bench.output)
    assert bench.sent() == []


def test_nothing_is_pushed_in_a_mode_without_voting() -> None:
    """A server without a domain answers no client there, and catches up from a snapshot."""
    bench = Bench()
    bench.cell.mode = mode_of("crash", 2)
    bench.retire(A1)
    record = bench.stable(A0)
    record.values[RIGHT] = (REPLY, UPDATE)
    bench.values.push(record, bench.output)
    assert bench.output.sends == []
