"""A request crashes domains, or seems to, and then the whole cell loses power.

Source: docs/internals/rules.md, L4, L13.
"""

from dataclasses import replace

import pytest

from agreement.paxos.messages import ServerLeft
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.requests import Outcome, Submission
from replica_manager.protocol.roles import Role
from replica_manager.server.control.status import stuck_request
from tests.replica_manager.core.lockstep_cell import FAULTS, LockstepCell, RecordingSink
from tests.replica_manager.core.restarted_cell import RestartedCell
from tests.scenarios.faulty_domains import Collecting, Vulnerable

A0, P0, A1, P1 = map(DomainId, ("s0.g1", "s0.g2", "s1.g1", "s1.g2"))


def _write(cell: LockstepCell, count: int = 1) -> RecordingSink:
    """Let a client append repeatedly."""
    sink = RecordingSink()
    client = cell.open_client(1, sink)
    for number in range(1, count + 1):
        cell.submit(1, sink, client, number, b"append k x")
    return sink


def _make_vulnerable(cell: RestartedCell) -> None:
    """Make the key `poison` crash every domain."""
    for domain in cell.disks.values():
        domain.__class__ = Vulnerable
    cell.fresh_domain = Vulnerable


def _outcomes(sink: RecordingSink) -> list[Outcome]:
    return [outcome for _, _, outcome, _ in sink.replies]


def _end_while_executing(cell: LockstepCell, *domains: DomainId) -> int:
    """Crash domains on a request that they have just received, and return its number."""
    sink = RecordingSink()
    client = cell.open_client(1, sink)
    cell.pause(*domains)
    cell.submit(1, sink, client, 1, b"append k y")
    (number,) = cell.cores[int(domains[0][1])].feeds[domains[0]].executing
    for domain in domains:
        cell.cores[int(domain[1])].on_domain_gone(domain, "crashed")
        cell.settle()
    return number


def test_a_request_that_one_domain_survived_stays_quarantined_and_can_be_retried() -> None:
    """It had crashed two of three domains. It gets no more votes, since the third domain has it on its disk."""
    former = LockstepCell(is_repairing=False, faults=replace(FAULTS, extra_active=1))
    _write(former, 10)
    former.pass_time(5_000)
    assert [one.domain for one in former.cores[0].cell.domains_in(Role.ACTIVE)] == [A0, P0, A1]
    number = _end_while_executing(former, A0, A1)
    former.pass_time(5_000)
    cell = RestartedCell(former.agreed, {name: former.domains[name].cursor for name in (P0, P1)})
    cell.come_back()
    cell.pass_time(5_000)
    assert cell.told("request_held")[-1] == {"sequence": number, "through": number}
    stuck = stuck_request(cell.cores[1])
    assert stuck is not None
    assert (stuck.sequence, stuck.held) == (number, True)
    resolving = cell.cores[1].parts.resolver
    assert "can be retried but not skipped" in resolving.objection_to(number, "skip")
    assert resolving.objection_to(number, "retry") == ""
    assert resolving.objection_to(number + 1, "retry") == "it is not open"
    sink = _write(cell)
    cell.pass_time(5_000)
    assert _outcomes(sink) == [], "one domain alone can execute it"
    cell.cores[0].order_resolution(number, "retry", 5)
    cell.settle()
    cell.pass_time(5_000)
    assert {resolved["objection"] for resolved in cell.told("request_resolved")} == {""}
    assert _outcomes(sink) == [Outcome.ANSWERED]


@pytest.mark.parametrize("has_liar", [False, True])
def test_a_domain_that_claims_to_have_survived_a_request_exposes_no_correct_one(has_liar: bool) -> None:
    """The request had crashed all active domains, and was withheld from both passive replicas."""
    former = Collecting(1, 2)
    sinks = [RecordingSink() for _ in range(4)]
    clients = [former.open_client(0, sink) for sink in sinks]
    for index, payload in enumerate((b"append a x", b"append a y", b"append a z", b"set poison 1")):
        former.cores[0].submit(sinks[index], Submission(clients[index], 1, payload), 2_000_000 + index, bytes(16))
    former.settle()
    last = former.cores[0].parts.requests.last
    former.pass_time(3_000)
    cell = RestartedCell(former.agreed, {name: former.cores[int(name[1])].feeds[name].cursor for name in (P0, P1)})
    _make_vulnerable(cell)
    if has_liar:
        cell.disks[P1].cursor, cell.disks[P1].previous = last + 1, last
    cell.come_back()
    cell.pass_time(5_000)
    assert cell.cores[0].cell.domains[P0].role is not Role.RETIRED
    assert cell.told("request_held")
    again = RestartedCell(cell.agreed, {name: cell.disks[name].cursor for name in (P0, P1)})
    _make_vulnerable(again)
    again.come_back()
    again.pass_time(5_000)
    assert again.cores[0].cell.domains[P0].role is not Role.RETIRED, "a second restart changes nothing"


def test_if_the_domain_that_tries_a_request_is_silent_the_next_one_tries_it() -> None:
    """f = 2: one domain crashed just before the power cut, and one is silent after it. The request caused neither."""
    former = LockstepCell(2, is_repairing=False)
    _write(former, 3)
    former.pass_time(4_000)
    number = _end_while_executing(former, A0)
    former.pass_time(100)
    disks = {domain: number for domain in former.domains if domain != A0}
    cell = RestartedCell(former.agreed, disks, bases=(0, 0, 0), f=2)
    cell.muted.add(A1)
    cell.come_back()
    sink = _write(cell)
    cell.pass_time(10_000)
    assert _outcomes(sink) == [Outcome.ANSWERED]
    assert cell.told("request_held") == []


def test_without_voting_no_domain_waits_for_a_survivor() -> None:
    """`mode = "crash"`: one domain had crashed, and the disk of the other one lacks a request that it had answered."""
    former = LockstepCell(mode="crash")
    _write(former, 10)
    former.pass_time(5_000)
    synced = former.sequence + 1
    _end_while_executing(former, A0)
    cell = RestartedCell(former.agreed, {A1: synced}, mode="crash")
    cell.order_change(ServerLeft(0, False))
    cell.pass_time(10_000)
    sink = _write(cell)
    cell.pass_time(5_000)
    assert _outcomes(sink) == [Outcome.ANSWERED]


def test_a_cursor_beyond_the_log_does_not_remove_the_protection_of_later_requests() -> None:
    """A stored log of protocol version 1 may have such a cursor."""
    former = LockstepCell(is_repairing=False)
    _write(former, 10)
    former.pass_time(3_000)
    cell = RestartedCell(former.agreed, dict.fromkeys((A0, P0, A1, P1), former.sequence + 1))
    _make_vulnerable(cell)
    cell.disks[P1].cursor = 1_000_000
    cell.come_back()
    cell.pass_time(20_000)
    sink = RecordingSink()
    client = cell.open_client(0, sink)
    slow = cell.cores[0].cell.domains_in(Role.ACTIVE)[-1].domain
    cell.pause(slow)
    cell.submit(0, sink, client, 1, b"set poison 1")
    cell.pass_time(1_000)
    cell.proceed(slow)
    cell.pass_time(3_000)
    alive = [one for one in cell.cores[0].cell.domains.values() if one.role is not Role.RETIRED]
    assert len(alive) >= 2, "it has reached the passive replicas"


@pytest.mark.parametrize("after_ms", [0, 1_000])
def test_a_crashing_request_reaches_no_passive_replica_right_after_a_restart(after_ms: int) -> None:
    """They stay passive; otherwise a single request would crash every domain."""
    former = LockstepCell(is_repairing=False)
    _write(former, 5)
    former.pass_time(5_000)
    cell = RestartedCell(former.agreed, dict.fromkeys((A0, P0, A1, P1), former.sequence + 1))
    _make_vulnerable(cell)
    cell.come_back()
    cell.pass_time(after_ms)
    sink = RecordingSink()
    client = cell.open_client(0, sink)
    cell.submit(0, sink, client, 1, b"set poison 1")
    cell.pass_time(3_000)
    assert {data["domain"] for data in cell.told("domain_gone")} == {A0, A1}
