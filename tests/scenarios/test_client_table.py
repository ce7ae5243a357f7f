"""The client table: a request is executed once, any server answers it, and only its sender gets the reply.

Source: docs/internals/rules.md, L7.
"""

import pytest

from agreement.paxos.messages import ServerLeft
from replica_manager.core.cell.client_table import ClientTable, Verdict
from replica_manager.protocol.identifiers import CLIENT_ID_BYTES, ClientId, DomainId
from replica_manager.protocol.requests import Outcome, Submission
from tests.replica_manager.core.lockstep_cell import LockstepCell, RecordingSink, core_settings, new_core

ACTIVE_0, ACTIVE_1 = DomainId("s0.g1"), DomainId("s1.g1")


def outcomes(sink: RecordingSink) -> list[tuple[int, Outcome]]:
    return [(number, outcome) for _, number, outcome, _ in sink.replies]


def hold_answers(cell: LockstepCell) -> None:
    """Nothing becomes stable from here on."""
    cell.muted |= {ACTIVE_0, ACTIVE_1}


def test_a_the_reply_is_not_part_of_the_agreed_state() -> None:
    """L7 (a): a stable reply is local knowledge; a server that lacks it still has the same cell state."""
    cell = LockstepCell(1)
    sink = RecordingSink()
    client = cell.open_client(0, sink)
    cell.is_lost = lambda _sender, receiver, _message: receiver == 1
    cell.submit(0, sink, client, 1, b"set a 1")
    assert outcomes(sink) == [(1, Outcome.ANSWERED)]
    assert len(cell.cores[1].parts.admission.replies) == 0
    assert cell.cores[0].cell.encode() == cell.cores[1].cell.encode()


def test_b_an_evicted_client_that_repeats_its_request_is_refused_not_executed_again() -> None:
    """L7 (b)."""
    cell = LockstepCell(1)
    for core in cell.cores:
        core.cell.clients.entries_max = 2
    sink = RecordingSink()
    client = cell.open_client(0, sink)
    cell.submit(0, sink, client, 1, b"append a x")
    for _ in range(2):
        cell.open_client(1, RecordingSink())
    cell.submit(1, sink, client, 1, b"append a x")
    assert outcomes(sink) == [(1, Outcome.ANSWERED), (1, Outcome.UNKNOWN_CLIENT)]
    assert cell.domains[ACTIVE_0].rows[b"a"] == b"x"


def test_b_planted_a_table_that_accepts_unknown_clients_executes_twice() -> None:
    """The previous test fails with a table that never answers `UNKNOWN_CLIENT`."""

    class Hospitable(ClientTable):
        def __contains__(self, client: ClientId) -> bool:
            return True

        def judge(self, client: ClientId, number: int, payload: bytes, sequence: int) -> Verdict:
            if client not in {row[:CLIENT_ID_BYTES] for row in self.rows()}:
                self.open(client, sequence)
            return super().judge(client, number, payload, sequence)

    cell = LockstepCell(1)
    for core in cell.cores:
        core.cell.clients = Hospitable(2)
    sink = RecordingSink()
    client = cell.open_client(0, sink)
    cell.submit(0, sink, client, 1, b"append a x")
    for _ in range(2):
        cell.open_client(1, RecordingSink())
    cell.submit(1, sink, client, 1, b"append a x")
    assert cell.domains[ACTIVE_0].rows[b"a"] == b"xx"


def test_c_an_earlier_number_after_a_later_one_is_never_executed() -> None:
    """L7 (c): after a failover the order may have n + 1 before n."""
    cell = LockstepCell(1)
    sink = RecordingSink()
    client = cell.open_client(0, sink)
    cell.submit(0, sink, client, 2, b"append a second")
    cell.submit(1, sink, client, 1, b"append a first")
    assert outcomes(sink) == [(2, Outcome.ANSWERED), (1, Outcome.SUPERSEDED)]
    assert cell.domains[ACTIVE_0].rows[b"a"] == b"second"


def test_d_a_reply_goes_only_to_the_sender_of_the_identical_request() -> None:
    """L7 (d): an attacker sends the victim's id and number with another payload to another server, while the victim's
    request is in progress. The attacker must not get the victim's reply.
    """
    cell = LockstepCell(1)
    victim, thief = RecordingSink(), RecordingSink()
    client = cell.open_client(0, victim)
    cell.cores[0].submit(victim, Submission(client, 1, b"append a secret"), 5, bytes(16))
    cell.cores[1].submit(thief, Submission(client, 1, b"get a"), 5, bytes(16))
    cell.settle()
    assert outcomes(victim) == [(1, Outcome.ANSWERED)]
    assert outcomes(thief) == [(1, Outcome.SUPERSEDED)]


def test_d_a_refusal_of_another_servers_entry_does_not_answer_a_local_client() -> None:
    """The attacker's entry is ordered after the victim's and refused. The victim must not get that refusal."""
    cell = LockstepCell(1)
    victim, thief = RecordingSink(), RecordingSink()
    client = cell.open_client(0, victim)
    hold_answers(cell)
    cell.cores[0].submit(victim, Submission(client, 1, b"append a secret"), 5, bytes(16))
    cell.settle()
    cell.submit(1, thief, client, 1, b"get a")
    assert victim.replies == []
    assert outcomes(thief) == [(1, Outcome.SUPERSEDED)]


def test_d_a_high_number_affects_only_its_own_client() -> None:
    """Ids are 128 random bits, so one client cannot guess another's."""
    cell = LockstepCell(1)
    sink, stranger = RecordingSink(), RecordingSink()
    client = cell.open_client(0, sink)
    guessed = ClientId(client[:8] + bytes(16)[:-1] + b"\x01")
    cell.submit(1, stranger, guessed, 2**62, b"get a")
    assert outcomes(stranger) == [(2**62, Outcome.UNKNOWN_CLIENT)]
    cell.submit(0, sink, client, 1, b"get a")
    assert outcomes(sink) == [(1, Outcome.ANSWERED)]


@pytest.mark.parametrize("issued_at", [0, 1, 2**63])
def test_an_id_that_was_never_issued_is_refused_before_its_request_is_logged(issued_at: int) -> None:
    """Otherwise anyone who can reach a server could fill all disks of the cell, without even asking for an id."""
    cell = LockstepCell(1)
    sink = RecordingSink()
    cell.open_client(0, sink)
    before = cell.sequence
    cell.submit(1, sink, ClientId(issued_at.to_bytes(8) + b"x" * 16), 1, bytes(1000))
    assert outcomes(sink) == [(1, Outcome.UNKNOWN_CLIENT)]
    assert cell.sequence == before


def test_an_id_that_another_server_has_just_issued_is_valid_before_its_entry_is_delivered() -> None:
    """The client's first server may have crashed right after it issued the id."""
    cell = LockstepCell(1)
    sink = RecordingSink()
    cell.is_unread = lambda server: server == 1
    client = cell.open_client(0, RecordingSink())
    assert client not in cell.cores[1].cell.clients
    cell.submit(1, sink, client, 1, b"set a 1")
    cell.is_unread = lambda _server: False
    cell.settle()
    assert outcomes(sink) == [(1, Outcome.ANSWERED)]


def test_e_the_same_request_over_another_server_is_answered_when_the_first_becomes_stable() -> None:
    """L7 (e): the client moved to another server while its request was in progress."""
    cell = LockstepCell(1)
    first, second = RecordingSink(), RecordingSink()
    client = cell.open_client(0, first)
    cell.is_lost = lambda *_: True
    cell.submit(0, first, client, 1, b"append a x")
    cell.submit(1, second, client, 1, b"append a x")
    assert second.replies == []
    cell.is_lost = lambda *_: False
    for _ in range(6):
        cell.tick(50)
    assert outcomes(first) == outcomes(second) == [(1, Outcome.ANSWERED)]
    assert cell.domains[ACTIVE_0].rows[b"a"] == b"x"


def test_e_a_client_of_a_dead_server_gets_its_reply_from_another_one() -> None:
    """Every server keeps the reply, not only the one that received the request."""
    cell = LockstepCell(1)
    sink, second = RecordingSink(), RecordingSink()
    client = cell.open_client(0, sink)
    cell.submit(0, sink, client, 1, b"append a x")
    cell.muted |= {ACTIVE_0, DomainId("s0.g2")}
    cell.order_change(ServerLeft(0, True))
    cell.submit(1, second, client, 1, b"append a x")
    assert second.replies[0][2:] == sink.replies[0][2:]


# -- one request open per client -----------------------------------------------------------------------------------


def test_a_repetition_of_an_open_request_is_not_refused_when_the_cell_is_full() -> None:
    """`UNAVAILABLE` means "certainly not executed", but the first submission may be executed."""
    cell = LockstepCell(1)
    sink, again = RecordingSink(), RecordingSink()
    client = cell.open_client(0, sink)
    hold_answers(cell)
    cell.submit(0, sink, client, 1, b"append a x")
    filler = cell.open_client(0, RecordingSink())
    for number in range(1, 502):
        cell.submit(0, RecordingSink(), filler, number, b"get a")
    refused = RecordingSink()
    cell.submit(0, refused, filler, 600, b"get a")
    assert outcomes(refused) == [(600, Outcome.UNAVAILABLE)]
    cell.submit(0, again, client, 1, b"append a x")
    assert again.replies == []


def test_a_request_that_agreement_refuses_is_answered_and_affects_no_other_request() -> None:
    """`ProposalQueueFull`: the entry was surely not ordered."""
    core = new_core(core_settings(0, 1), 0)
    sink = RecordingSink()
    client = ClientId((1).to_bytes(8) + bytes(16))
    core.submit(sink, Submission(client, 1, b"get a"), 1, bytes(16))
    (payload,) = core.take_output().proposals
    core.submit(sink, Submission(client, 2, b"get a"), 1, bytes(16))
    core.on_proposal_refused(payload)
    output = core.take_output()
    assert [(reply.number, reply.outcome) for reply in output.replies] == [(1, Outcome.SUPERSEDED)]
    core.on_proposal_refused(output.proposals[0])
    assert [(r.number, r.outcome) for r in core.take_output().replies] == [(2, Outcome.UNAVAILABLE)]
    assert core.parts.admission.waiting_count == 0
    assert core.parts.admission.waiting_bytes == 0


@pytest.mark.parametrize("late", [1, 2])
def test_a_late_older_submission_does_not_discard_the_newest_reply(late: int) -> None:
    """A delayed packet of another connection: the newest request of the client is still answered."""
    cell = LockstepCell(1)
    sink, other = RecordingSink(), RecordingSink()
    client = cell.open_client(0, sink)
    core = cell.cores[0]
    core.submit(sink, Submission(client, 2, b"set a 2"), 1, bytes(16))
    core.submit(other, Submission(client, late, b"set a 1"), 1, bytes(16))
    cell.settle()
    assert outcomes(sink) == [(2, Outcome.ANSWERED)]
    assert outcomes(other) == [(late, Outcome.SUPERSEDED)]


def test_every_submission_of_one_connection_is_answered_though_it_does_not_wait() -> None:
    """Only one request is open per id. The earlier one gets an answer that says so; it may or may not be executed."""
    cell = LockstepCell(1)
    sink = RecordingSink()
    client = cell.open_client(0, sink)
    for number in (1, 2, 3):
        cell.cores[0].submit(sink, Submission(client, number, b"append a x"), 1, bytes(16))
    cell.settle()
    assert outcomes(sink) == [(1, Outcome.SUPERSEDED), (2, Outcome.SUPERSEDED), (3, Outcome.ANSWERED)]


def test_a_reply_that_the_cache_dropped_is_taken_from_the_log_while_it_is_there() -> None:
    """`REPLY_LOST` is returned only when the reply is really gone."""
    cell = LockstepCell(1)
    sink, again = RecordingSink(), RecordingSink()
    client = cell.open_client(0, sink)
    cell.submit(0, sink, client, 1, b"append a x")
    cell.cores[1].parts.admission.replies.keep(client, 10**9, b"")
    cell.submit(1, again, client, 1, b"append a x")
    assert again.replies[0][2:] == sink.replies[0][2:]
    for _ in range(30):
        cell.submit(0, RecordingSink(), cell.open_client(0, RecordingSink()), 1, b"append a y")
    cell.tick()
    cell.tick()
    cell.submit(1, again, client, 1, b"append a x")
    assert outcomes(again)[-1] == (1, Outcome.REPLY_LOST)
