"""A request that crashes every domain that executes it is quarantined until an operator decides.

Source: docs/internals/rules.md, L13.
"""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from agreement.paxos.messages import ServerLeft
from replica_manager.core.cell.entries import Resolve
from replica_manager.core.cell.poison import Death, Poison
from replica_manager.core.execution.feed import Feed
from replica_manager.core.output import CoreOutput
from replica_manager.protocol.identifiers import ClientId, DomainId
from replica_manager.protocol.peer_messages import Position
from replica_manager.protocol.reasons import IS_STABLE, NO_FRESH_DOMAIN, OVERTAKEN, TOO_FEW_LEFT
from replica_manager.protocol.requests import Outcome, Submission
from replica_manager.protocol.roles import Role
from tests.replica_manager.core.lockstep_cell import FAULTS, LockstepCell, RecordingSink
from tests.scenarios.domains import ACTIVE_1, PASSIVE_1
from tests.scenarios.faulty_domains import Collecting, Vulnerable
from tests.simulation.fake_domain import FakeDomain

ACTIVE_0, PASSIVE_0 = DomainId("s0.g1"), DomainId("s0.g2")


class NeverHolds(Poison):
    """Planted: `L13` taken out."""

    def note_death(self, sequence: int, f_prime: int, death: Death | None = None) -> bool:
        return False


class PoisonedCell:
    """A cell with some state, in which a client has sent the crashing request."""

    def __init__(
        self,
        f: int = 1,
        poison: type[Poison] = Poison,
        *,
        immune: tuple[DomainId, ...] = (),
        is_repairing: bool = False,
    ) -> None:
        self.cell = cell = LockstepCell(f, is_repairing=is_repairing)
        for core in cell.cores:
            core.cell.poison.__class__ = poison
        for name, domain in cell.domains.items():
            if name not in immune:
                domain.__class__ = Vulnerable
        self.other_sink, self.sink = RecordingSink(), RecordingSink()
        self.other: ClientId = cell.open_client(0, self.other_sink)
        for number in range(1, 4):
            cell.submit(0, self.other_sink, self.other, number, b"append a x")
        self.client = cell.open_client(0, self.sink)
        cell.submit(0, self.sink, self.client, 1, b"set poison 1")
        self.sequence = next(data["sequence"] for data in cell.told("request_held")) if poison is Poison else 0
        cell.pass_time(1_000)

    def resolve(self, action: str) -> list[dict[str, object]]:
        assert isinstance(self.sequence, int)
        self.cell.cores[0].order_resolution(self.sequence, action, 5)
        self.cell.settle()
        return self.cell.told("request_resolved")

    def outcomes(self) -> list[Outcome]:
        return [outcome for _, _, outcome, _ in self.sink.replies]

    def next_outcome(self) -> Outcome:
        """Return the outcome of another client's next request."""
        self.cell.submit(0, self.other_sink, self.other, 4, b"append a y")
        self.cell.pass_time(1_000)
        return self.other_sink.replies[-1][2] if self.other_sink.replies[-1][1] == 4 else Outcome.UNAVAILABLE


def test_l13_a_request_that_killed_more_than_f_domains_is_fed_to_no_further_one() -> None:
    """The fault bound is exceeded; the remaining domains keep their state."""
    poisoned = PoisonedCell()
    cell = poisoned.cell
    state = cell.cores[0].cell
    assert {state.domains[name].role for name in (ACTIVE_0, ACTIVE_1)} == {Role.RETIRED}
    assert {state.domains[name].role for name in (PASSIVE_0, PASSIVE_1)} == {Role.ACTIVE}
    for passive_domain in (PASSIVE_0, PASSIVE_1):
        assert cell.domains[passive_domain].rows == {b"a": b"xxx"}
    assert poisoned.outcomes() == []


def _one_died_while_the_other_is_slow() -> tuple[LockstepCell, RecordingSink]:
    """One of two active domains has crashed, and passive replicas are already being activated in its place."""
    cell = LockstepCell(is_repairing=False)
    for domain in cell.domains.values():
        domain.__class__ = Vulnerable
    sink = RecordingSink()
    client = cell.open_client(0, sink)
    cell.submit(0, sink, client, 1, b"append a x")
    cell.pause(ACTIVE_1)
    cell.submit(0, sink, client, 2, b"set poison 1")
    cell.pass_time(1_000)
    assert cell.cores[0].cell.domains[ACTIVE_0].role is Role.RETIRED
    return cell, sink


def test_l13_a_replacement_gets_the_crashing_request_only_after_another_domain_has_survived_it() -> None:
    """The second active domain may crash late. Had the passive replicas crashed by then, no state would be left."""
    cell, sink = _one_died_while_the_other_is_slow()
    cell.proceed(ACTIVE_1)
    cell.pass_time(5_000)
    assert cell.told("request_held")
    assert cell.told("domain_suspected") == []
    for passive_domain in (PASSIVE_0, PASSIVE_1):
        assert cell.cores[0].cell.domains[passive_domain].role is not Role.RETIRED
        assert cell.domains[passive_domain].rows == {b"a": b"x"}
    assert len(sink.replies) == 1


def test_l13_a_request_that_crashed_one_domain_is_answered_once_another_has_survived_it() -> None:
    """The crash was that domain's own fault, and only coincided with the request."""
    cell, sink = _one_died_while_the_other_is_slow()
    for name in (ACTIVE_1, PASSIVE_0, PASSIVE_1):
        cell.domains[name].__class__ = FakeDomain
    assert len(sink.replies) == 1
    cell.proceed(ACTIVE_1)
    cell.pass_time(1_000)
    assert [outcome for _, _, outcome, _ in sink.replies] == [Outcome.ANSWERED] * 2
    assert cell.told("request_held") == []


def test_l13_planted_without_quarantine_the_request_kills_every_domain(monkeypatch: pytest.MonkeyPatch) -> None:
    """Without the rule, all state is lost."""
    monkeypatch.setattr(Feed, "_waits_for_survivor", lambda _feed, _record: False)
    state = PoisonedCell(poison=NeverHolds).cell.cores[0].cell
    assert not state.domains_in(Role.ACTIVE) + state.domains_in(Role.PASSIVE)


def test_l13_a_quarantined_request_makes_no_domain_late() -> None:
    """There is no stall and no suspicion, because no domain receives it."""
    poisoned = PoisonedCell()
    poisoned.cell.pass_time(20_000)
    assert poisoned.cell.told("vote_stalled") == []
    assert poisoned.cell.told("domain_suspected") == []


def test_l13_donors_are_not_blamed_during_a_quarantine_and_send_their_snapshots_afterwards() -> None:
    """They cannot reach the snapshot position before an operator has decided."""
    poisoned = PoisonedCell(is_repairing=True)
    poisoned.cell.pass_time(50_000)
    assert poisoned.cell.told("repair_ordered"), "each server wants a passive replica"
    assert poisoned.cell.told("domain_suspected") == []
    assert poisoned.cell.told("repair_retried") == []
    poisoned.resolve("skip")
    poisoned.cell.pass_time(1_000)
    assert len(poisoned.cell.cores[0].cell.domains_in(Role.PASSIVE)) == 2
    assert poisoned.next_outcome() is Outcome.ANSWERED


def test_l13_a_skipped_request_has_an_error_reply_and_no_update_and_the_cell_continues() -> None:
    """Every server consents, because the request is stable nowhere."""
    poisoned = PoisonedCell()
    assert {resolved["objection"] for resolved in poisoned.resolve("skip")} == {""}
    assert poisoned.outcomes() == [Outcome.SKIPPED]
    assert poisoned.next_outcome() is Outcome.ANSWERED
    for passive_domain in (PASSIVE_0, PASSIVE_1):
        assert poisoned.cell.domains[passive_domain].rows == {b"a": b"xxxy"}


def test_l13_a_client_that_repeats_a_skipped_request_gets_the_same_reply() -> None:
    """At most once: it is not executed later."""
    poisoned = PoisonedCell()
    poisoned.resolve("skip")
    again = RecordingSink()
    for server in (0, 1):
        poisoned.cell.submit(server, again, poisoned.client, 1, b"set poison 1")
    assert [outcome for _, _, outcome, _ in again.replies] == [Outcome.SKIPPED] * 2


def test_l7_a_skipped_request_that_the_server_has_forgotten_is_not_reported_as_executed(monkeypatch) -> None:
    monkeypatch.setattr("replica_manager.core.admission.admission.SKIPPED_KEPT", 1)
    poisoned = PoisonedCell(is_repairing=True)
    poisoned.resolve("skip")
    for core in poisoned.cell.cores:
        core.cell.revival.skipped.clear()  # as after many later skips
    later = SimpleNamespace(sequence=1_000, client=0, number=1)
    poisoned.cell.cores[0].parts.admission.on_skipped(CoreOutput(), later)
    again = RecordingSink()
    poisoned.cell.submit(0, again, poisoned.client, 1, b"set poison 1")
    for number in range(4, 124):  # until the passive domains have passed the request, and its record is deleted
        poisoned.cell.submit(0, poisoned.other_sink, poisoned.other, number, b"append a y")
    poisoned.cell.pass_time(10_000)
    poisoned.cell.submit(0, again, poisoned.client, 1, b"set poison 1")
    assert [outcome for _, _, outcome, _ in again.replies] == [Outcome.SKIPPED, Outcome.UNDECIDED]


def test_l13_a_retried_request_is_answered_after_the_service_was_fixed() -> None:
    """Domains may be fed it again."""
    poisoned = PoisonedCell()
    for domain in poisoned.cell.domains.values():
        if isinstance(domain, Vulnerable):
            domain.is_mended = True
    assert {resolved["objection"] for resolved in poisoned.resolve("retry")} == {""}
    poisoned.cell.pass_time(500)
    assert poisoned.outcomes() == [Outcome.ANSWERED]
    assert poisoned.next_outcome() is Outcome.ANSWERED


def test_l13_a_domain_that_executed_a_skipped_request_is_retired_and_its_votes_no_longer_count() -> None:
    """Its state has the request's effects, which the others lack."""
    slow = SlowRequest()
    slow.cell.proceed(ACTIVE_0)
    slow.order("skip", 9)
    state = slow.cell.cores[0].cell
    assert state.domains[ACTIVE_0].role is Role.RETIRED
    assert not state.is_counted(ACTIVE_0)
    assert state.domains[PASSIVE_0].role is Role.ACTIVE


@pytest.mark.parametrize("action", ["skip", "retry"])
def test_l13_a_number_that_every_server_has_stable_is_not_open(action: str) -> None:
    """Nothing to decide."""
    poisoned = PoisonedCell(is_repairing=True)
    poisoned.resolve("skip")
    poisoned.cell.pass_time(10_000)
    poisoned.cell.events.clear()
    poisoned.sequence = 2
    assert {resolved["objection"] for resolved in poisoned.resolve(action)} == {"it is not open"}


def test_l13_a_number_that_is_stable_on_one_server_is_not_skipped() -> None:
    """A client may have received its reply."""
    cell = LockstepCell(1)
    sink = RecordingSink()
    client = cell.open_client(0, sink)
    cell.is_lost = lambda sender, receiver, _message: receiver == 1
    cell.submit(0, sink, client, 1, b"append a x")
    sequence = cell.cores[0].parts.requests.last
    cell.cores[1].order_resolution(sequence, "skip", 5)
    cell.settle()
    assert {data["objection"] for data in cell.told("request_resolved")} == {IS_STABLE.format(0)}
    cell.is_lost = lambda *_: False
    cell.pass_time(1_000)
    assert cell.cores[1].parts.buffer.prefix >= sequence, "frozen for the question only"


def test_l13_a_request_that_every_domain_has_executed_is_not_skipped() -> None:
    """Four different answers mean more than f faults, and no domain has a state without the request."""
    cell = LockstepCell(1, is_repairing=False)
    for name, domain in cell.domains.items():
        domain.rows[b"a"] = name.encode()
    sink = RecordingSink()
    client = cell.open_client(0, sink)
    cell.submit(0, sink, client, 1, b"get a")
    sequence = cell.told("vote_diverged")[0]["sequence"]
    assert isinstance(sequence, int)
    cell.pass_time(2_000)
    cell.cores[0].order_resolution(sequence, "skip", 5)
    cell.settle()
    assert {data["objection"] for data in cell.told("request_resolved")} == {NO_FRESH_DOMAIN}
    assert sink.replies == []


# -- consents and simultaneous crashes -------------------------------------------------------------------------------


class SlowRequest:
    """Both active domains are busy with a write when an operator decides about it; a read waits behind it."""

    def __init__(self) -> None:
        self.cell = cell = LockstepCell()
        self.writer_sink, self.reader_sink = RecordingSink(), RecordingSink()
        self.writer, self.reader = cell.open_client(0, self.writer_sink), cell.open_client(1, self.reader_sink)
        cell.submit(0, self.writer_sink, self.writer, 1, b"set k old")
        cell.pause(ACTIVE_0, ACTIVE_1)
        cell.submit(0, self.writer_sink, self.writer, 2, b"set k new")
        self.sequence = cell.sequence
        cell.submit(1, self.reader_sink, self.reader, 1, b"get k")

    def order(self, action: str, token: int) -> None:
        self.cell.order_entry(Resolve(self.sequence, action, token))

    def objections(self) -> dict[object, object]:
        """Return the objections by token."""
        return {told["token"]: told["objection"] for told in self.cell.told("request_resolved")}

    def outcomes(self) -> list[Outcome]:
        return [outcome for _, _, outcome, _ in self.writer_sink.replies]

    def read(self, number: int) -> bytes:
        """Return the reply to a read, once the cell is idle."""
        self.cell.submit(1, self.reader_sink, self.reader, number, b"get k")
        self.cell.pass_time(10_000)
        return self.reader_sink.replies[-1][3]


def _require_no_domain_blamed(cell: LockstepCell) -> None:
    assert cell.told("vote_contradicts") == []
    assert len(cell.cores[0].cell.domains_in(Role.ACTIVE)) == 2


def test_l13_no_client_sees_what_a_skipped_request_did() -> None:
    """It finishes just when the servers are asked: one read would show its effect, and the next one would not."""
    slow = SlowRequest()
    cell = slow.cell
    cell.is_unread = lambda server: cell.cores[server].cell.poison.is_being_skipped(slow.sequence)
    slow.order("skip", 9)
    cell.proceed(ACTIVE_0, ACTIVE_1)
    assert slow.reader_sink.replies == [], "the consents are on their way"
    cell.is_unread = lambda _server: False
    cell.settle()
    assert (slow.outcomes()[-1], slow.read(2)) == (Outcome.SKIPPED, b"old")
    assert [reply for *_, reply in slow.reader_sink.replies] == [b"old"] * 2
    _require_no_domain_blamed(cell)


def test_l13_a_domain_that_executed_a_skipped_request_is_not_blamed_for_its_later_votes() -> None:
    """One had finished it, the other had not."""
    slow = SlowRequest()
    slow.cell.proceed(ACTIVE_0)
    slow.order("skip", 9)
    assert slow.read(2) == b"old"
    _require_no_domain_blamed(slow.cell)


def test_l13_a_withdrawn_skip_lets_the_request_be_answered() -> None:
    """A consent to the first command that arrives after the second one has no effect."""
    slow = SlowRequest()
    cell = slow.cell
    cell.is_unread = lambda server: server == 1
    slow.order("skip", 9)
    slow.order("retry", 10)
    cell.is_lost = lambda _sender, receiver, message: receiver == 1 and not isinstance(message, Position)
    cell.proceed(ACTIVE_0, ACTIVE_1)
    cell.is_unread = lambda _server: False
    cell.settle()
    cell.is_lost = lambda *_: False
    cell.pass_time(5_000)
    assert slow.objections() == {9: OVERTAKEN, 10: ""}
    assert slow.outcomes() == [Outcome.ANSWERED] * 2
    assert slow.read(2) == b"new"
    _require_no_domain_blamed(cell)


def test_l13_a_domain_that_crashed_before_a_skip_is_not_blamed_for_its_later_votes() -> None:
    """Its votes are still there."""
    slow = SlowRequest()
    slow.cell.proceed(ACTIVE_0)
    slow.cell.cores[0].on_domain_gone(ACTIVE_0, "killed by SIGKILL")
    slow.order("skip", 9)
    assert slow.read(2) == b"old"
    _require_no_domain_blamed(slow.cell)
    assert slow.cell.cores[0].cell.domains[ACTIVE_0].reason == "killed by SIGKILL"


@pytest.mark.parametrize("f", [1, 2])
def test_l13_one_domain_keeps_a_state_without_a_request_that_only_one_domain_survives(f: int) -> None:
    """The survivor, which may be the faulty one, lets others receive the request, and one of them crashes too."""
    cell = LockstepCell(f, is_repairing=False)
    for name, domain in cell.domains.items():
        if name != f"s{f}.g1":
            domain.__class__ = Vulnerable
    sink = RecordingSink()
    client = cell.open_client(0, sink)
    cell.submit(0, sink, client, 1, b"append a x")
    cell.submit(0, sink, client, 2, b"set poison 1")
    while not cell.told("request_held") and cell.now_ms < 20_000:
        cell.tick(50)
    state = cell.cores[0].cell
    alive = [record.domain for record in state.domains.values() if record.role is not Role.RETIRED]
    assert any(b"poison" not in cell.domains[domain].rows for domain in alive)
    sequence = cell.told("request_held")[0]["sequence"]
    assert isinstance(sequence, int)
    cell.cores[0].order_resolution(sequence, "skip", 5)
    cell.settle()
    # Fewer than `T` are left without it: the cell would never answer again, nor fill a fresh domain.
    assert {told["objection"] for told in cell.told("request_resolved")} == {TOO_FEW_LEFT}
    still_alive = [record.domain for record in state.domains.values() if record.role is not Role.RETIRED]
    assert still_alive == alive


@pytest.mark.parametrize("first_read", [0, 2])
def test_l13_a_crashing_request_behind_lost_answers_reaches_no_passive_replica(first_read: int) -> None:
    """The domains seem to have crashed at different numbers, or all at a harmless one. An operator may skip each.

    `first_read`: how many of the four requests a second domain has answered when it crashes.
    """
    cell = Collecting(1, first_read)
    sinks = [RecordingSink() for _ in range(4)]
    clients = [cell.open_client(0, sink) for sink in sinks]
    payloads = (b"append a x", b"append a y", b"append a z", b"set poison 1")
    for index, payload in enumerate(payloads):  # in one turn of the loop
        submission = Submission(clients[index], 1, payload)
        cell.cores[0].submit(sinks[index], submission, 2_000_000 + index, bytes(16))
    cell.settle()
    last = cell.cores[0].parts.requests.last
    cell.pass_time(20_000)
    for _ in payloads:
        state = cell.cores[0].cell
        assert {state.domains[name].role for name in (PASSIVE_0, PASSIVE_1)} == {Role.ACTIVE}
        held = cell.told("request_held")[-1]
        assert held["through"] == last, "any of them may be the cause"
        cell.cores[0].order_resolution(int(str(held["sequence"])), "skip", int(str(held["sequence"])))
        cell.settle()
        cell.pass_time(1_000)
        if held["sequence"] == last:
            break
    cell.pass_time(20_000)
    assert [sink.replies[-1][2] for sink in sinks[:first_read]] == [Outcome.ANSWERED] * first_read
    assert {sink.replies[-1][2] for sink in sinks[first_read:]} == {Outcome.SKIPPED}
    assert len([one for one in cell.cores[0].cell.domains.values() if one.role is Role.PASSIVE]) == 2


@pytest.mark.parametrize("f", [1, 2])
def test_l13_a_hypervisor_that_crashes_with_two_active_domains_is_one_fault(f: int) -> None:
    """f = 1 with one more active domain than needed; f = 2 when another server is away: then one always has two."""
    cell = LockstepCell(f, faults=replace(FAULTS, extra_active=2 - f), is_repairing=False)
    if f == 2:
        cell.order_change(ServerLeft(2, False))
    sink = RecordingSink()
    client = cell.open_client(1, sink)
    cell.submit(1, sink, client, 1, b"set a 1")
    cell.pass_time(5_000)
    state = cell.cores[1].cell
    assert [record.server for record in state.domains_in(Role.ACTIVE)] == [0, 0, 1]
    cell.pause(ACTIVE_0, PASSIVE_0)
    cell.submit(1, sink, client, 2, b"set a 2")
    for domain in (ACTIVE_0, PASSIVE_0):
        cell.cores[0].on_domain_gone(domain, "the hypervisor ended")
    cell.settle()
    cell.order_change(ServerLeft(0, False))
    cell.pass_time(5_000)
    assert cell.told("request_held") == []
    assert [outcome for _, _, outcome, _ in sink.replies] == [Outcome.ANSWERED] * 2
