"""L4: a cell that restarts from its disks keeps everything that was acknowledged, however far each disk is."""

import pytest

from agreement.paxos.messages import Change, Entry, ServerLeft
from replica_manager.core import domain_answers
from replica_manager.core.cell.entries import (
    Consent,
    RepairPoint,
    Resolve,
    decode_entry,
    encode_entry,
)
from replica_manager.core.execution import feed
from replica_manager.core.membership.cell_restart import BOOT_AGAIN_MS, LEAVE_MS
from replica_manager.protocol.identifiers import ClientId, DomainId
from replica_manager.protocol.member_state import MemberState
from replica_manager.protocol.peer_messages import Position, Relay, StatusMessage
from replica_manager.protocol.requests import Outcome
from replica_manager.protocol.roles import Role
from tests.replica_manager.core.lockstep_cell import LockstepCell, RecordingSink, core_settings, new_core
from tests.replica_manager.core.restarted_cell import RestartedCell
from tests.simulation.fake_domain import FakeDomain

A0, P0, A1, P1 = map(DomainId, ("s0.g1", "s0.g2", "s1.g1", "s1.g2"))
REQUESTS = 30


def _former(requests: int = REQUESTS, *, reads: int = 0) -> tuple[LockstepCell, ClientId]:
    """A cell that has served: `requests` appends, then `reads` that change nothing."""
    cell = LockstepCell()
    sink = RecordingSink()
    client = cell.open_client(0, sink)
    for number in range(1, requests + 1):
        cell.submit(0, sink, client, number, b"append k%d x" % (number % 3))
    for token in (1, 2) if reads else ():
        cell.cores[0].order_checkpoint(token)  # wakes passive replicas: first for updates, then for a sync
        cell.pass_time(3_000)
    for number in range(requests + 1, requests + reads + 1):
        cell.submit(0, sink, client, number, b"get k1")
    cell.pass_time(3_000)  # progress is reported
    assert len(sink.replies) == requests + reads
    return cell, client


def _require_alive(cell: RestartedCell) -> None:
    """New requests are answered, all domains hold the same, a checkpoint ends."""
    sink = RecordingSink()
    client = cell.open_client(1, sink)
    cell.submit(1, sink, client, 1, b"append k0 y")
    assert [reply[2] for reply in sink.replies] == [Outcome.ANSWERED]
    cell.pass_time(5_000)
    cell.cores[0].order_checkpoint(77)
    cell.settle()
    cell.pass_time(5_000)
    completed = cell.points_compared()
    assert completed, "the checkpoint does not end"
    assert len(set(completed[-1].values())) == 1
    assert len(completed[-1]) == 4
    assert all(core.parts.buffer.prefix == core.cell.sequence for core in cell.cores), "a number stays open"


def test_disks_at_the_same_position_continue_from_there() -> None:
    """All domains vote on the rest of the log."""
    former, _ = _former()
    cursor = former.sequence + 1
    cell = RestartedCell(former.agreed, dict.fromkeys((A0, P0, A1, P1), cursor))
    cell.come_back()
    _require_alive(cell)


def test_disks_of_different_progress_end_in_the_same_state() -> None:
    """Two domains have everything and two have nothing. What was stable on all servers is not voted on again.

    The server whose domains are ahead cannot get values that its peer has dropped: before the power cut, both reported
    that they had them.
    """
    former, _ = _former()
    assert former.cores[0].cell.stable_all > REQUESTS // 2
    cell = RestartedCell(former.agreed, {A0: former.sequence + 1, P0: former.sequence, A1: 1, P1: 1})
    cell.is_lost = lambda _, receiver, message: receiver == 0 and not isinstance(message, Position)
    cell.come_back()
    cell.pass_time(3_000)
    cell.is_lost = lambda *_: False
    _require_alive(cell)


def test_a_domain_that_is_demoted_before_it_has_caught_up_still_executes_settled_requests(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Settled requests have no updates any more. If the demoted domain got only updates, it would skip the requests
    that it had not received yet. The test needs more requests than a domain receives at a time.
    """
    monkeypatch.setattr(feed, "EXECUTES_IN_FLIGHT_MAX", 4)
    former, _ = _former()
    cursors = dict.fromkeys((A0, P0, A1), former.sequence + 1)
    cell = RestartedCell(former.agreed, {**cursors, P1: 1})
    cell.pause(P1)
    cell.come_back()
    cell.pass_time(1_000)
    assert [core.cell.domains[P1].role for core in cell.cores] == [Role.PASSIVE] * 2
    assert len(cell.cores[1].feeds[P1].executing) == 4
    cell.proceed(P1)
    _require_alive(cell)


def _restarted_with_slow_passive_domains() -> RestartedCell:
    """A cell whose passive replicas have long to execute what the active domains had on their disks."""
    former = LockstepCell()
    sink = RecordingSink()
    client = former.open_client(0, sink)
    for number in range(1, 301):
        former.submit(0, sink, client, number, b"append k%d x" % (number % 3))
        if number == 100:
            former.pass_time(3_000)
    end = former.sequence + 1
    cell = RestartedCell(former.agreed, {A0: end - 3, A1: end - 12, P0: 110, P1: 120})
    cell.pause(P0, P1)
    cell.come_back()
    _let_slow_replicas_execute(cell, 500)
    return cell


def _let_slow_replicas_execute(cell: RestartedCell, ms: int) -> None:
    for _ in range(ms // 50):
        cell.tick(50)
        for name in (P0, P1):
            for _ in range(5):
                if cell.paused.get(name):
                    cell.proceed_with_one(name)


@pytest.mark.parametrize("victim", [P0, A1])
def test_a_crash_while_settled_requests_are_executed_again_blocks_no_domain(victim: DomainId) -> None:
    """The request may have crashed the domain, but another domain survived it earlier and will not vote again."""
    cell = _restarted_with_slow_passive_domains()
    core = cell.cores[int(victim[1])]
    cell.paused.pop(victim, None)
    core.on_domain_gone(victim, "killed")
    cell.settle()
    _let_slow_replicas_execute(cell, 30_000)
    cell.proceed(*cell.paused)
    cell.pass_time(20_000)
    _require_alive(cell)


def test_a_server_crash_while_others_execute_again_leaves_no_number_open() -> None:
    """Two of three that could vote on a number were on it."""
    cell = _restarted_with_slow_passive_domains()
    cell.is_unread = lambda server: server == 1
    cell.is_lost = lambda sender, receiver, _: 1 in (sender, receiver)
    cell.paused.pop(P1, None)
    cell.order_change(ServerLeft(1, False))
    _let_slow_replicas_execute(cell, 30_000)
    core = cell.cores[0]
    assert core.parts.buffer.prefix == core.cell.sequence


def test_answers_to_settled_requests_are_not_kept_for_a_vote(monkeypatch: pytest.MonkeyPatch) -> None:
    """Settled requests get no votes, so the kept answers would use up the domain's window."""
    former, _ = _former()
    monkeypatch.setattr(domain_answers, "ANSWER_BYTES_FREE", 0)
    monkeypatch.setattr(feed, "ANSWER_BYTES_MAX", 40)
    cell = RestartedCell(former.agreed, dict.fromkeys((A0, P0, A1, P1), 1))
    cell.come_back()
    assert [one.answers.byte_count for core in cell.cores for one in core.feeds.values()] == [0] * 4
    _require_alive(cell)


def test_logs_that_begin_at_different_checkpoints_end_in_the_same_state() -> None:
    """One server has cut its log where every disk covered it, the other one has not.

    Disks say nothing of numbers without an update, so their cursors lie below: nobody votes on those numbers again.
    """
    former, _ = _former(reads=40)
    updates_end = REQUESTS + 2
    base = former.cores[0].cell.durable_all
    assert base > updates_end + 10
    cursors = {A0: updates_end, P0: updates_end, A1: updates_end}
    cell = RestartedCell(former.agreed, {**cursors, P1: former.sequence}, bases=(base, 0))
    cell.come_back()
    cell.pass_time(2_000)
    assert all(core.parts.buffer.prefix == core.cell.sequence for core in cell.cores), "a number stays open"


def test_a_request_that_was_executed_and_not_answered_is_not_executed_again() -> None:
    """The repeated request is answered with a lost reply."""
    former, client = _former()
    cell = RestartedCell(former.agreed, dict.fromkeys((A0, P0, A1, P1), former.sequence + 1))
    cell.come_back()
    sink = RecordingSink()
    cell.submit(0, sink, client, REQUESTS, b"append k0 x")
    assert sink.replies[-1][2] is Outcome.REPLY_LOST
    assert all(not domain.executed for domain in cell.disks.values())


def test_a_domain_without_a_disk_is_replaced() -> None:
    """The cell does not wait for it, and repairs it."""
    former, _ = _former()
    cell = RestartedCell(former.agreed, {A0: former.sequence + 1, P0: 5, A1: former.sequence})
    cell.come_back()
    cell.pass_time(20_000)
    _require_alive(cell)


def test_no_domain_is_retired_while_no_machine_boots() -> None:
    """Memory is short, or a mount is late. The disks of retired domains are deleted, and these hold the only state."""
    former, _ = _former()
    cell = RestartedCell(former.agreed, {})
    with pytest.raises(AssertionError, match="'restarting', 'restarting'"):
        cell.come_back()
    assert {record.role for record in cell.cores[0].cell.domains.values()} == {Role.ACTIVE, Role.PASSIVE}
    cell.disks.update(RestartedCell(former.agreed, dict.fromkeys((A0, P0, A1, P1), former.sequence + 1)).disks)
    cell.pass_time(BOOT_AGAIN_MS + 2_000)
    assert [core.member_state for core in cell.cores] == [MemberState.SERVING] * 2, "they are booted once more"
    _require_alive(cell)


def test_entries_of_an_earlier_restart_retire_no_domain() -> None:
    """The power fails again at each moment of a restart, and then no machine boots. The earlier boots do not count."""
    former, _ = _former()
    first = RestartedCell(former.agreed, dict.fromkeys((A0, P0, A1, P1), former.sequence + 1))
    first.come_back()
    for known in range(former.sequence, len(first.agreed) + 1):
        cell = RestartedCell(first.agreed, {}, known=known)
        with pytest.raises(AssertionError, match="servers are"):
            cell.come_back()
        assert not cell.cores[0].cell.domains_in(Role.RETIRED), f"{known} entries were known to be decided"


def test_a_server_on_which_no_machine_boots_leaves_a_cell_that_can_continue() -> None:
    """It joins again as a new member."""
    former, _ = _former()
    cell = RestartedCell(former.agreed, dict.fromkeys((A1, P1), former.sequence + 1))
    cell.fresh_domain = lambda _domain: None
    cell.come_back()
    cell.pass_time(LEAVE_MS + 1_000)
    assert set(cell.leaving) == {0}
    assert cell.cores[1].cell.restarting is None, "it orders no further restart over the one that goes on"


def test_a_domain_that_claims_more_than_was_ever_ordered_decides_nothing() -> None:
    """Another domain has lost its disk, so a vote would need all remaining ones. If this domain were believed, future
    requests would count as settled without any vote.
    """
    former, _ = _former()
    cell = RestartedCell(former.agreed, {A0: former.sequence + 1, P1: former.sequence})
    cell.disks[P0] = liar = FakeDomain(P0)
    liar.cursor = 1_000_000
    cell.come_back()
    assert [core.cell.domains[P0].role for core in cell.cores] == [Role.RETIRED] * 2
    assert all(core.parts.buffer.prefix <= core.cell.sequence for core in cell.cores)
    cell.pass_time(20_000)
    _require_alive(cell)


def test_another_power_cut_during_the_restart_changes_nothing() -> None:
    """At any time from its beginning to a while after its end; disks were not written in between."""
    former, client = _former()
    disks = {A0: former.sequence + 1, P0: 5, A1: 9, P1: 7}
    first = RestartedCell(former.agreed, disks)
    first.syncs = False
    first.come_back()
    first.submit(0, RecordingSink(), client, REQUESTS + 1, b"append k0 z")
    first.pass_time(2_000)
    assert first.cores[0].cell.stable_all > former.sequence
    for cut in range(former.sequence, first.sequence + 1):
        again = RestartedCell(first.agreed[:cut], disks)
        again.come_back()
        _require_alive(again)
        assert again.states() == again.states()[:1] * 4


def test_the_end_of_the_log_may_contain_an_earlier_restart() -> None:
    """The servers learn this when they connect, and domains do not continue from the cursors of that restart.

    A disk that is ahead of what one server knows is not misbehaviour.
    """
    former, client = _former()
    first = RestartedCell(former.agreed, dict.fromkeys((A0, P0, A1, P1), 5))
    first.come_back()
    first.submit(0, RecordingSink(), client, REQUESTS + 1, b"append k0 z")
    ahead = {A0: first.sequence, P0: 5, A1: 9, P1: 7}
    for known in range(former.sequence - 1, first.sequence + 1):
        again = RestartedCell(first.agreed, ahead, known=known)
        again.come_back()
        assert not again.told("domain_misbehaved")
        _require_alive(again)
        assert again.domains[P0].rows[b"k0"] == b"x" * 10 + b"zy"


def test_a_domain_is_retired_if_its_disk_lacks_requests_that_the_log_has_dropped() -> None:
    """A server joined, and the snapshot that its domain loaded has not reached the disk, so the domain would vote
    wrongly.
    """
    former, _ = _former()
    base = 20
    assert former.cores[0].cell.durable_all < base
    cell = RestartedCell(former.agreed, {A0: 25, P0: 25, A1: 1, P1: 26}, bases=(0, base))
    cell.come_back()
    assert [gone["domain"] for gone in cell.told("domain_gone")] == [A1]
    cell.pass_time(20_000)
    _require_alive(cell)


def test_a_learner_is_heard_before_its_departure_is_delivered_here() -> None:
    """The learner knows that its earlier incarnation has left, and this server does not yet. Its entry is proposed only
    once.
    """
    core = LockstepCell().cores[0]
    entry = encode_entry(RepairPoint(["s1.g3"], 0, 1))
    core.on_peer_message(1, StatusMessage(MemberState.LEARNING.value, 0), 0)
    core.on_peer_message(1, Relay(entry), 0)
    assert entry in core.take_output().proposals
    core.on_peer_message(1, StatusMessage(MemberState.SERVING.value, 0), 0)
    core.on_peer_message(1, Relay(entry), 0)
    assert entry not in core.take_output().proposals


def test_data_in_the_page_cache_of_a_killed_process_does_not_count_as_durable() -> None:
    """A domain comes back from pages that the kernel still has to write: its cursor is durable after its next sync."""
    former, _ = _former()
    cell = RestartedCell(former.agreed, dict.fromkeys((A0, P0, A1, P1), former.sequence + 1))
    before = cell.cores[0].cell.durable_all
    cell.syncs = False
    cell.come_back()
    cell.pass_time(6_000)
    assert cell.cores[0].cell.durable_all == before, "what only a cache holds is called durable"


def test_a_server_that_hears_of_a_serving_peer_before_the_restart_is_delivered_keeps_reading() -> None:
    """Otherwise it would leave the cell without a fault, and return with two fresh domains."""
    former, _ = _former()
    cell = RestartedCell(former.agreed, dict.fromkeys((A0, P0, A1, P1), former.sequence + 1))
    ahead, behind = cell.cores
    cell.is_unread = lambda server: server == 1 and ahead.member_state is MemberState.SERVING
    with pytest.raises(AssertionError, match="'serving', 'restarting'"):
        cell.come_back()
    assert cell.rejoining == []
    cell.is_unread = lambda _: False
    cell.settle()
    assert behind.member_state is MemberState.SERVING
    _require_alive(cell)


def _asked_to_skip() -> tuple[list[Entry | Change], int]:
    """A log that ends where servers are asked to skip a request that was answered; return that one's number too."""
    cell = LockstepCell()
    sink = RecordingSink()
    client = cell.open_client(0, sink)
    cell.submit(0, sink, client, 1, b"append k0 x")
    asked = cell.sequence
    cell.order_entry(Resolve(asked, "skip", 7))
    return cell.agreed[: asked + 1], asked


@pytest.mark.parametrize("is_on_disks", [False, True])
def test_a_power_cut_while_servers_are_asked_to_skip_a_request_leaves_no_number_open(is_on_disks: bool) -> None:
    """The restart ends the poll, so the request is executed."""
    agreed, asked = _asked_to_skip()
    cell = RestartedCell(agreed, {A0: asked + is_on_disks, A1: asked + is_on_disks, P0: 1, P1: 1})
    cell.come_back()
    _require_alive(cell)


def test_a_server_that_replays_its_log_does_not_report_whether_a_request_is_open() -> None:
    """The request may have been stable here, and answered, before the power cut."""
    core = new_core(core_settings(0, 1), 0, MemberState.RETURNING, run_id=9)
    for sequence, entry in enumerate(_asked_to_skip()[0], 1):
        core.deliver(sequence, entry)
    ordered = [decode_entry(payload) for payload in core.take_output().proposals]
    assert not [entry for entry in ordered if isinstance(entry, Consent)]
