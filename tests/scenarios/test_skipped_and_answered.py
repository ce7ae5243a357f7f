"""An operator skips a request whose result a client may have seen, or that a domain has executed unnoticed.

Source: docs/internals/rules.md, L13.
"""

from agreement.changes import ServerLeft
from replica_manager.core.cell.entries import Promote, VersionRaised
from replica_manager.core.manager import ManagerCore
from replica_manager.core.output import CoreOutput
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.member_state import MemberState
from replica_manager.protocol.peer_messages import StatusMessage, Votes
from replica_manager.protocol.requests import Outcome
from replica_manager.protocol.roles import Role
from replica_manager.protocol.version import NEWEST_VERSION
from tests.replica_manager.core.lockstep_cell import LockstepCell, RecordingSink, core_settings, new_core
from tests.replica_manager.core.restarted_cell import RestartedCell, domain_at

A0, P0, A1, P1 = map(DomainId, ("s0.g1", "s0.g2", "s1.g1", "s1.g2"))


class JoinedCell(LockstepCell):
    """Records whether a server has fresh domains to join with, and which servers start their join again."""

    joins_with: object = None
    rejoining: tuple[int, ...] = ()

    def _serve(self, core: ManagerCore, output: CoreOutput) -> None:
        super()._serve(core, output)
        self.joins_with = output.joins_with or self.joins_with
        if output.must_rejoin:
            self.rejoining += (core.settings.server,)


def test_a_learner_starts_again_if_it_has_executed_a_skipped_request() -> None:
    """It counts votes itself, and is not asked for its consent."""
    cell = JoinedCell()
    sink = RecordingSink()
    client = cell.open_client(0, sink)
    cell.submit(0, sink, client, 1, b"append k x")
    cell.order_change(ServerLeft(1, True))
    for domain in (A1, P1):
        del cell.domains[domain]
    learner = new_core(core_settings(1, 1), cell.now_ms, MemberState.LEARNING, incarnation=lambda: 77)
    for sequence, agreed in enumerate(cell.agreed, 1):
        learner.deliver(sequence, agreed)
    learner.take_output()
    cell.cores[1] = learner
    cell.cores[0].on_peer_message(1, StatusMessage("learning", 0), cell.now_ms)
    learner.on_peer_message(0, StatusMessage("serving", cell.sequence), cell.now_ms)
    cell.pass_time(20_000)
    assert cell.joins_with is not None
    active = [record.domain for record in cell.cores[0].cell.domains_in(Role.ACTIVE)]
    cell.pause(*active)
    cell.submit(0, sink, client, 2, b"append k y")
    number = cell.cores[0].parts.requests.last
    read_through = {0: number + 1, 1: number}  # only server 0 has read the order to skip it
    cell.is_unread = lambda server: cell._unread[server][0][0] > read_through[server]
    cell.cores[0].order_resolution(number, "skip", 7)
    cell.settle()
    cell.proceed(*active)
    cell.pass_time(100)
    assert cell.rejoining == ()
    cell.is_unread = lambda _: False
    cell.settle()
    assert [outcome for _, _, outcome, _ in sink.replies] == [Outcome.ANSWERED, Outcome.SKIPPED]
    assert cell.rejoining == (1,)


def test_a_request_that_a_server_may_have_answered_before_it_left_is_not_skipped() -> None:
    """Its last messages are lost."""
    cell = LockstepCell(is_repairing=False)
    sink = RecordingSink()
    client = cell.open_client(0, sink)
    cell.order_entry(Promote(P0, cell.sequence))  # as after a fault on server 1
    cell.pause(A1)
    cell.is_lost = lambda sender, _receiver, _message: sender == 0
    cell.submit(0, sink, client, 1, b"append k x")
    number = cell.cores[1].parts.requests.last
    assert [outcome for _, _, outcome, _ in sink.replies] == [Outcome.ANSWERED]
    cell.is_unread = lambda server: server == 0
    cell.order_change(ServerLeft(0, True))
    cell.cores[1].order_resolution(number, "skip", 7)
    cell.settle()
    (objection,) = {str(data["objection"]) for data in cell.told("request_resolved")}
    assert "may have been answered by one that has left" in objection


def test_a_request_that_a_later_reply_has_revealed_is_not_skipped() -> None:
    """The votes on the write are lost, and those on the read after it arrive."""
    cell = LockstepCell(is_repairing=False)
    cell.order_entry(VersionRaised(NEWEST_VERSION, 0))
    sink = RecordingSink()
    writer, reader = cell.open_client(0, sink), cell.open_client(0, sink)
    cell.is_lost = lambda _sender, _receiver, message: isinstance(message, Votes)
    cell.submit(0, sink, writer, 1, b"set k x")
    number = cell.cores[0].parts.requests.last
    cell.is_lost = lambda *_: False
    cell.submit(0, sink, reader, 1, b"get k")
    assert sink.replies == [(reader, 1, Outcome.ANSWERED, b"x")]
    assert "a later request may reflect it" in cell.cores[0].parts.resolver.objection_to(number, "skip")
    cell.cores[0].order_resolution(number, "skip", 7)
    cell.settle()
    assert [bool(data["objection"]) for data in cell.told("request_resolved")] == [True, True]
    cell.pass_time(2000)
    assert [outcome for _, _, outcome, _ in sink.replies] == [Outcome.ANSWERED] * 2


def test_a_request_that_may_have_been_answered_before_a_restart_is_not_skipped() -> None:
    """It is in the log, and on no domain's disk."""
    former = LockstepCell(is_repairing=False)
    sink = RecordingSink()
    client = former.open_client(0, sink)
    former.submit(0, sink, client, 1, b"append k x")
    synced = former.sequence + 1
    former.submit(0, sink, client, 2, b"append k y")
    number = former.cores[0].parts.requests.last
    assert len(sink.replies) == 2
    cell = RestartedCell(former.agreed, dict.fromkeys((A0, P0, A1, P1), synced))
    cell.pause(A0, P0, A1, P1)
    cell.come_back()
    cell.cores[0].order_resolution(number, "skip", 9)
    cell.settle()
    (objection,) = {str(data["objection"]) for data in cell.told("request_resolved")}
    assert "started again since" in objection
    cell.proceed(A0, P0, A1, P1)
    cell.pass_time(5_000)
    assert all(core.parts.buffer.prefix == core.cell.sequence for core in cell.cores), "it is executed"


def test_a_domain_that_executed_entries_that_all_logs_have_lost_is_retired() -> None:
    """`--accept-loss`: entries of the restart itself have been ordered in the places of those that were lost."""
    former = LockstepCell(is_repairing=False)
    sink = RecordingSink()
    client = former.open_client(0, sink)
    for number in range(1, 11):
        former.submit(0, sink, client, number, b"append k x")
    former.pass_time(3_000)
    end = former.sequence
    for number in (11, 12):
        former.submit(0, sink, client, number, b"append k lost")
    cell = RestartedCell(former.agreed[:end], dict.fromkeys((A0, P0, A1, P1), end + 1))
    cell.disks[P1] = domain_at(P1, former.agreed, end + 3)
    cell.come_back()
    cell.pass_time(5_000)
    assert [data["domain"] for data in cell.told("role_changed") if data["role"] == "retired"][:1] == [P1]
    assert cell.cores[0].cell.domains[A0].role is Role.ACTIVE
    alive = [name for name, record in cell.cores[0].cell.domains.items() if record.role is not Role.RETIRED]
    assert len({str(sorted(cell.domains[name].rows.items())) for name in alive}) == 1
