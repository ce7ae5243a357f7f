"""The monitor on real manager cores: when requests count as stalled, and when a member counts as silent."""

import random
from typing import cast

from agreement.identifiers import Identity, MemberId
from agreement.paxos.node import Node
from agreement.paxos.settings import AgreementSettings
from replica_manager.core.health.judgement import Facts
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.peer_messages import Links
from replica_manager.server.health_monitor import LOOK_MS, HealthMonitor
from tests.replica_manager.core.lockstep_cell import LockstepCell, RecordingSink
from tests.scenarios.domains import kill

S0, S1, W0 = MemberId.server(0), MemberId.server(1), MemberId.witness(0)
ACTIVE = cast(tuple[DomainId, ...], ("s0.g1", "s1.g1"))


class Watched:
    """A cell whose server 0 is monitored.  Only the monitor's time passes, so the cell repairs nothing."""

    def __init__(self) -> None:
        self.cell, self.sink = LockstepCell(), RecordingSink()
        self.monitor = HealthMonitor(self.cell.cores[0], 4_000, 5_000)
        self.monitor.is_listening = True
        members = [Identity(member, 1) for member in (S0, S1, W0)]
        self.node = Node.bootstrap(members[0], AgreementSettings(), members, random.Random(1), 0)
        self.posted: list[MemberId] = []
        self.now_ms = 0

    def send(self) -> None:
        self.cell.submit(0, self.sink, self.cell.open_client(0, self.sink), 1, b"append k x")

    def after(self, ms: int, step_ms: int = LOOK_MS) -> Facts:
        for _ in range(ms // step_ms):
            self.now_ms += step_ms
            self.monitor.on_timer(self.now_ms, self.node, lambda member, _: self.posted.append(member))
        return self.monitor.facts(self.node)


def test_a_request_that_hangs_every_domain_is_a_stall_until_it_is_answered() -> None:
    one = Watched()
    one.send()
    assert not one.after(60_000).is_stalled, "an idle cell"
    one.cell.pause(*ACTIVE)
    one.send()
    assert not one.after(4_000).is_stalled
    one.send()
    assert one.after(2_000).is_stalled
    one.cell.proceed(*ACTIVE)
    assert not one.after(0).is_stalled


def test_a_request_that_is_never_ordered_is_a_stall() -> None:
    one = Watched()
    client = one.cell.open_client(0, one.sink)
    one.cell.is_unread = lambda _server: True
    one.cell.submit(0, one.sink, client, 1, b"append k x")
    assert one.after(6_000).is_stalled


def test_a_backlog_that_moves_is_no_stall() -> None:
    one = Watched()
    one.cell.pause(*ACTIVE)
    for _ in range(4):
        one.send()
    for count in range(3):
        assert not one.after(4_000).is_stalled
        while len(one.sink.replies) == count:
            for domain in ACTIVE:
                one.cell.proceed_with_one(domain)


def test_differing_votes_are_a_stall_only_if_the_next_request_fails_too() -> None:
    """Otherwise a load balancer would keep away the very requests that show that the cell answers."""
    one = Watched()
    one.cell.pause(*ACTIVE)
    one.send()
    requests = one.cell.cores[0].parts.requests
    next(requests.records(requests.last)).is_contested = True
    facts = one.after(60_000)
    assert (facts.is_stalled, facts.undecided_request) == (False, requests.last)
    one.send()
    assert one.after(6_000).is_stalled


def test_a_member_that_stops_reporting_is_missing_although_its_connection_is_open() -> None:
    one = Watched()
    one.monitor.on_up(S1)
    one.monitor.on_up(W0)
    assert one.after(60_000, step_ms=60_000).hears[S0] == {S1, W0}, "this process was paused"
    assert one.after(5_000).hears[S0] == set()
    assert set(one.posted) == {S1, W0}
    one.monitor.on_links(W0, Links(1, [S0]))
    assert one.after(0).hears == {S0: {W0}, W0: {S0}}


def test_a_witness_that_the_configuration_does_not_name_cannot_vote() -> None:
    one = Watched()
    one.monitor.on_links(S1, Links(1, [S0, W0]))
    one.monitor.on_links(W0, Links(77, [S0, S1]))
    assert one.after(0).unable == {W0}


def test_the_domains_of_a_server_that_still_boots_them_do_not_count() -> None:
    one = Watched()
    one.monitor.on_links(S1, Links(1, [S0, W0], is_booting=True))
    facts = one.after(0)
    assert (facts.clean_domains, facts.lacking) == ({0: 2}, (1,))


def test_only_a_request_that_waits_for_the_domains_is_confirmed_as_running() -> None:
    one = Watched()
    ordered, lost = (one.cell.open_client(0, one.sink) for _ in range(2))
    one.cell.pause(*ACTIVE)
    one.cell.submit(0, one.sink, ordered, 1, b"append k x")
    one.cell.is_unread = lambda _server: True
    one.cell.submit(0, one.sink, lost, 1, b"append k x")
    assert [one.monitor.is_running(client, is_cut_off=False) for client in (ordered, lost)] == [True, False]
    assert not one.monitor.is_running(ordered, is_cut_off=True)


def test_a_slow_request_is_named_long_before_its_timeout() -> None:
    one = Watched()
    one.monitor.unanswered_ms = 1_200_000
    one.cell.pause(*ACTIVE)
    one.send()
    assert one.after(9_000).slow_request is None
    assert one.after(2_000).slow_request[:2] == ("degraded", "request_slow")
    one.send()
    name = f"request {one.cell.cores[0].unanswered()[0].sequence} (10 bytes)"
    assert one.after(0).slow_request == ("not_serving", "requests_stalled", f"requests are waiting behind {name}")
    one.cell.proceed(*ACTIVE)
    assert one.after(0).slow_request is None


def test_a_snapshot_of_the_active_domains_is_named_if_a_request_waits_behind_it() -> None:
    one = Watched()
    one.monitor.unanswered_ms = 1_200_000
    for core, domain in zip(one.cell.cores, ACTIVE, strict=True):
        core.feeds[domain].is_blocking = one.cell.domains[domain].is_blocking = True
    one.cell.pause(*ACTIVE)
    one.cell.cores[0].order_checkpoint(7)
    one.cell.settle()
    assert one.after(60_000).slow_request is None
    one.send()
    assert one.after(9_000).slow_request is None
    one.send()
    text = "requests are waiting behind a snapshot of s0.g1"
    assert one.after(2_000).slow_request == ("not_serving", "requests_stalled", text)
    one.cell.proceed(*ACTIVE)
    assert (one.after(0).slow_request, len(one.sink.replies)) == (None, 2)


def test_an_activated_domain_that_catches_up_is_named_if_a_request_waits_for_it() -> None:
    one, passive = Watched(), DomainId("s0.g2")
    one.cell.pause(passive)
    one.send()
    one.cell.pause(DomainId("s1.g2"))
    kill(one.cell, ACTIVE[0])
    one.send()
    assert one.after(6_000).slow_request.text == "requests are waiting behind the updates that s0.g2 is applying"
    one.cell.proceed(passive)
    assert one.after(0).slow_request is None
