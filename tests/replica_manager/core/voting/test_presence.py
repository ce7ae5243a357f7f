"""Which domains have a kept server. Source: docs/internals/rules/kept-servers.md, J3."""

from exec_wrapper.protocol.operator_requests import JOB, RUN, SERVER, OperatorRequest
from replica_manager.core.cell.state import CellState
from replica_manager.core.execution.request_log import RequestRecord
from replica_manager.core.voting.disputes import Disputes, DisputeSettings
from replica_manager.core.voting.presence import Presence
from replica_manager.core.voting.split_votes import ABSTAINED, split_digest
from replica_manager.protocol.identifiers import ClientId, DomainId
from replica_manager.protocol.roles import Role

A0, P0, A1, P1 = (DomainId(name) for name in ("s0.g1", "s0.g2", "s1.g1", "s1.g2"))
TICK, POLL = (
    RequestRecord(5, ClientId(bytes(24)), 1, 1, bytes(32), payload)
    for payload in (OperatorRequest(JOB, SERVER, [RUN]).encode(), b"POST /.spare/outside HTTP/1.1\r\n")
)
VOTE = split_digest(b"done", b"")


def kept_cell() -> tuple[CellState, Presence]:
    presence = Presence(cell := CellState(1, 100, determinism="best-effort"))
    presence.is_kept = True
    return cell, presence


def test_only_a_vote_on_a_run_shows_that_a_domain_has_the_server() -> None:
    cell, presence = kept_cell()
    presence.on_vote(TICK, A0, VOTE, 0)
    presence.on_vote(POLL, A1, VOTE, 0)
    assert presence.lacking() == [P0, A1, P1]
    presence.on_vote(TICK, A1, VOTE, 0)
    presence.on_vote(POLL, A0, ABSTAINED, 0)
    assert presence.lacking() == [A0, P0, P1]
    for role in (Role.PASSIVE, Role.ACTIVE):
        cell.table.change(cell.domains[A1], role, "planned", 1)
        assert A1 in presence.lacking()


def test_a_domain_that_keeps_abstaining_gets_few_restarts_and_is_then_replaced() -> None:
    (cell, presence), restarts_ms = kept_cell(), []
    disputes = Disputes(0, DisputeSettings(), cell)
    for now_ms in range(0, 40_000, 500):
        presence.on_vote(TICK, A1, ABSTAINED, now_ms)
        presence.on_vote(TICK, P1, ABSTAINED, now_ms)  # It is passive again.
        if absent := disputes.grant_restart(presence.absent(), now_ms):
            assert (absent, bool(disputes.dissents)) == ([A1], len(restarts_ms) == 2)
            restarts_ms.append(now_ms)
            presence.on_stopped()
    assert restarts_ms == [1500, 16_500, 31_500]


def test_a_late_abstention_from_before_a_restart_causes_no_further_one() -> None:
    _, presence = kept_cell()
    presence.on_vote(TICK, A1, ABSTAINED, 0)
    presence.on_vote(TICK, A1, VOTE, 500)
    presence.on_vote(TICK, A1, ABSTAINED, 60_000)
    assert presence.absent() == []
