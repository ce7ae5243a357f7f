"""The baseline modes: which votes count, and which data need not be kept.

Source: SPARE §4.11.1; docs/internals/decisions.md, 0025.
"""

from dataclasses import replace

import pytest

from agreement.paxos.messages import ServerLeft
from exec_wrapper.protocol.wire import ApplyUpdates, Executed, FromWrapper, ToWrapper
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.modes import ModeName, mode_of
from replica_manager.protocol.peer_messages import FetchResult, ManagerMessage, Result, StableNotice, Votes
from replica_manager.protocol.requests import Outcome
from replica_manager.protocol.roles import Role
from tests.replica_manager.core.lockstep_cell import LockstepCell, RecordingSink, new_core
from tests.simulation.fake_domain import FakeDomain

BASELINES: tuple[ModeName, ...] = ("crash", "appbft")
FIRST, LAST = DomainId("s0.g1"), DomainId("s2.g1")
LIE = b"a lie"


def write(cell: LockstepCell, server: int, *values: bytes) -> RecordingSink:
    """A client of `server` writes values under the key `a`, one after the other."""
    sink = RecordingSink()
    client = cell.open_client(server, sink)
    for number, value in enumerate(values, 1):
        cell.submit(server, sink, client, number, b"set a " + value)
    return sink


def outcomes(sink: RecordingSink) -> list[Outcome]:
    return [outcome for _, _, outcome, _ in sink.replies]


def eavesdrop(cell: LockstepCell) -> list[ManagerMessage]:
    """Return a list that collects every message between managers from now on."""
    heard: list[ManagerMessage] = []

    def hear(_sender: int, _receiver: int, message: ManagerMessage) -> bool:
        heard.append(message)
        return False

    cell.is_lost = hear
    return heard


@pytest.mark.parametrize("mode", BASELINES)
@pytest.mark.parametrize("f", [1, 2])
def test_every_domain_executes_everything_and_makes_no_update(mode: ModeName, f: int) -> None:
    """A baseline has no passive replica that would apply one."""
    cell = LockstepCell(f, mode=mode)
    sink = write(cell, 0, *[b"%d" % number for number in range(30)])
    cell.pass_time(5_000)
    assert outcomes(sink) == [Outcome.ANSWERED] * 30
    assert len(cell.domains) == mode_of(mode, f).server_count
    assert {tuple(domain.executed) for domain in cell.domains.values()} == {tuple(cell.domains[FIRST].executed)}
    assert len(cell.domains[FIRST].executed) == 30
    assert not any(domain.applied or domain.has_updates for domain in cell.domains.values())
    assert {record.role for record in cell.cores[0].cell.domains.values()} == {Role.ACTIVE}
    assert cell.power_actions == [], "nobody sleeps, is woken or is destroyed"


@pytest.mark.parametrize("mode", BASELINES)
def test_data_that_all_domains_have_on_disk_is_dropped(mode: ModeName) -> None:
    """Without passive replicas, requests, values and log entries can go once all domains have executed and synced."""
    cell = LockstepCell(1, mode=mode)
    write(cell, 0, *[b"%d" % number for number in range(200)])
    cell.pass_time(6_000)
    for core in cell.cores:
        assert core.parts.buffer.entry_count == 0
        assert core.parts.requests.last - core.parts.requests.first < 20
        assert core.cell.durable_all >= core.cell.sequence - 20


@pytest.mark.parametrize("mode", BASELINES)
def test_a_log_is_not_cut_above_what_a_domain_has_not_synced(mode: ModeName) -> None:
    """Without an update it is unknown what a request changed, so each request counts as a change."""
    cell = LockstepCell(1, mode=mode)
    write(cell, 0, b"1", b"2", b"3")
    feed = cell.cores[0].feeds[FIRST]
    assert feed.confirmed == cell.cores[0].parts.buffer.prefix
    assert feed.durable_through(cell.cores[0].parts.buffer) < feed.confirmed
    cell.pass_time(3_000)
    assert feed.durable_through(cell.cores[0].parts.buffer) == feed.confirmed


@pytest.mark.parametrize("f", [1, 2])
def test_crash_answers_at_once_from_the_local_domain_and_tells_peers_nothing(f: int) -> None:
    """The first reply wins, even if the other servers do nothing."""
    cell = LockstepCell(f, mode="crash")
    cell.muted = {domain for domain in cell.domains if not domain.startswith("s0.")}
    heard = eavesdrop(cell)
    assert outcomes(write(cell, 0, b"1", b"2")) == [Outcome.ANSWERED] * 2
    cell.pass_time(60_000, tick_ms=100)
    assert not any(isinstance(message, Votes | StableNotice | FetchResult | Result) for message in heard)
    assert cell.told("domain_suspected") == []
    assert cell.told("round_opened") == []


def test_crash_believes_a_lie() -> None:
    """This mode compares no replies, so it detects no wrong one."""
    cell = LockstepCell(1, mode="crash")
    write(cell, 0, b"1")
    cell.domains[FIRST].rows[b"a"] = LIE
    sink = RecordingSink()
    client = cell.open_client(0, sink)
    cell.submit(0, sink, client, 1, b"get a")
    cell.pass_time(10_000)
    assert [reply for _, _, _, reply in sink.replies] == [LIE]
    assert cell.cores[0].cell.is_counted(FIRST)


@pytest.mark.parametrize("f", [1, 2])
def test_crash_continues_with_one_server(f: int) -> None:
    """f of f + 1 servers crash."""
    cell = LockstepCell(f, mode="crash")
    for server in range(f):
        cell.muted.add(DomainId(f"s{server}.g1"))
        cell.order_change(ServerLeft(server, False))
    assert cell.cores[f].cell.threshold == 1
    assert outcomes(write(cell, f, b"1", b"2")) == [Outcome.ANSWERED] * 2


@pytest.mark.parametrize("mode", BASELINES)
def test_a_server_whose_only_domain_died_leaves_and_nothing_is_booted_there_before(mode: ModeName) -> None:
    """The server counts as crashed, as in any cell, and returns by joining."""
    cell = LockstepCell(1, mode=mode)
    cell.cores[1].on_domain_gone(DomainId("s1.g1"), "killed")
    cell.settle()
    cell.pass_time(5_000)
    assert cell.leaving == [1]
    assert sorted(cell.domains) == [f"s{server}.g1" for server in range(len(cell.cores))]


@pytest.mark.parametrize("f", [1, 2])
def test_appbft_needs_f_plus_1_equal_votes_and_no_more(f: int) -> None:
    """`f` silent domains only become suspected; with one more, no request is answered."""
    cell = LockstepCell(f, mode="appbft")
    servers = mode_of("appbft", f).server_count
    cell.muted = {DomainId(f"s{server}.g1") for server in range(f)}
    sink = write(cell, servers - 1, b"1")
    assert outcomes(sink) == [Outcome.ANSWERED]
    cell.muted.add(DomainId(f"s{f}.g1"))
    late = write(cell, servers - 1, b"2")
    cell.pass_time(2_000)
    assert outcomes(late) == []


@pytest.mark.parametrize("f", [1, 2])
def test_appbft_outvotes_liars_and_proves_them_faulty(f: int) -> None:
    """With `f` lies the client gets the correct reply. The liars' servers have no domain left, so they leave."""
    cell = LockstepCell(f, mode="appbft")
    write(cell, 0, b"1")
    liars = [DomainId(f"s{server}.g1") for server in range(f)]
    for liar in liars:
        cell.domains[liar].rows[b"a"] = LIE
    sink = RecordingSink()
    client = cell.open_client(0, sink)
    cell.submit(0, sink, client, 1, b"get a")
    assert [reply for _, _, _, reply in sink.replies] == [b"1"]
    assert not any(cell.cores[0].cell.is_counted(liar) for liar in liars)
    assert sorted(set(cell.leaving)) == list(range(f))
    for server in range(f):
        cell.order_change(ServerLeft(server, False))
    assert cell.cores[f].cell.threshold == f + 1
    assert outcomes(write(cell, f, b"2")) == [Outcome.ANSWERED]


def test_appbft_with_more_lies_than_f_answers_nothing() -> None:
    """Three domains give three different replies: none is accepted, and an event reports it."""
    cell = LockstepCell(1, mode="appbft")
    write(cell, 0, b"1")
    for number, domain in enumerate(sorted(cell.domains)[:2]):
        cell.domains[domain].rows[b"a"] = LIE + b"%d" % number
    sink = RecordingSink()
    client = cell.open_client(0, sink)
    cell.submit(0, sink, client, 1, b"get a")
    cell.pass_time(2_000)
    assert sink.replies == []
    assert cell.told("vote_exceeded")


def test_appbft_lets_a_late_domain_execute_what_the_others_have_agreed_on() -> None:
    """SPARE would send it the stable updates instead. This mode has none, and skipping would lose a write."""
    cell = LockstepCell(1, mode="appbft")
    cell.pause(LAST)
    write(cell, 0, b"1", b"2", b"3")
    cell.pass_time(200)
    cell.proceed(LAST)
    write(cell, 0, b"4")
    assert cell.domains[LAST].rows == cell.domains[FIRST].rows
    assert cell.domains[LAST].executed == cell.domains[FIRST].executed


class StillMakesUpdates(FakeDomain):
    """A compromised domain that sends updates although none was requested."""

    def receive(self, frame: ToWrapper) -> list[FromWrapper]:
        assert not isinstance(frame, ApplyUpdates)
        answers = super().receive(frame)
        return [answer._replace(update=b"x") if isinstance(answer, Executed) else answer for answer in answers]


def test_an_unrequested_update_changes_the_vote() -> None:
    """The update is part of the digest, as in any mode."""
    cell = LockstepCell(1, mode="appbft")
    rows = cell.domains[FIRST]
    cell.domains[FIRST] = StillMakesUpdates(FIRST)
    cell.domains[FIRST].__dict__.update(rows.__dict__)
    assert outcomes(write(cell, 0, b"1")) == [Outcome.ANSWERED]
    assert not cell.cores[0].cell.is_counted(FIRST)


@pytest.mark.parametrize("mode", BASELINES)
def test_a_checkpoint_and_an_export_need_no_passive_replicas(mode: ModeName) -> None:
    """The active domains send their snapshots."""
    cell = LockstepCell(1, mode=mode)
    write(cell, 0, b"1", b"2")
    cell.cores[0].order_checkpoint(5)
    cell.settle()
    assert cell.cores[0].cell.state_point is None
    cell.cores[0].order_export(6)
    cell.pass_time(500)
    assert [rows for _, _, rows in cell.exported] == [cell.domains[FIRST].rows]


def test_the_settings_of_a_cell_and_its_state_name_one_mode() -> None:
    """Otherwise a server could count votes by one mode and boot domains by another."""
    from replica_manager.core.cell.state import CellState
    from tests.replica_manager.core.lockstep_cell import core_settings

    settings = replace(core_settings(0, 1), mode=mode_of("crash", 1))
    with pytest.raises(AssertionError, match="not of"):
        new_core(settings, 0, cell=CellState(1, 10))
