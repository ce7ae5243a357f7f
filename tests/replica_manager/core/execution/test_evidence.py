"""A server keeps the bytes of disputed votes, within limits, and of nothing else."""

from exec_wrapper.protocol.wire import Execute, Executed
from replica_manager.core.execution.evidence import BYTES_MAX, DISPUTES_MAX, REQUEST_BYTES_MAX, Evidence
from replica_manager.core.execution.request_log import RequestRecord
from replica_manager.protocol.identifiers import ClientId, DomainId
from tests.replica_manager.core.lockstep_cell import LockstepCell, RecordingSink
from tests.simulation.fake_domain import FakeDomain

LIAR = DomainId("s0.g1")


class Liar(FakeDomain):
    def _execute(self, frame: Execute) -> Executed:
        return Executed(frame.sequence, b"lie", super()._execute(frame).update)


def _cell(kind: type[FakeDomain]) -> LockstepCell:
    cell = LockstepCell()
    cell.domains[LIAR].__class__ = kind
    return cell


def _request(cell: LockstepCell, *paused: DomainId) -> None:
    sink = RecordingSink()
    client = cell.open_client(1, sink)
    cell.pause(*paused)
    cell.submit(1, sink, client, 1, b"get a")


def _kept(cell: LockstepCell, server: int) -> list[tuple[bytes | None, set[bytes]]]:
    kept = cell.cores[server].parts.voter.evidence.kept.values()
    return [(one.request, {reply for reply, _ in one.values().values()}) for one in kept]


def _record(sequence: int, payload: bytes = b"") -> RequestRecord:
    return RequestRecord(sequence, ClientId(bytes(24)), 1, 1, bytes(16), payload)


def test_equal_votes_leave_no_evidence() -> None:
    cell = _cell(FakeDomain)
    _request(cell)
    assert _kept(cell, 0) == _kept(cell, 1) == []


def test_evidence_outlives_the_request_log_and_the_liar() -> None:
    cell = _cell(Liar)
    _request(cell)
    cell.pass_time(5000, 500)
    assert LIAR not in cell.cores[0].feeds
    assert cell.cores[0].parts.requests.kept_count == 0
    assert (_kept(cell, 0), _kept(cell, 1)) == ([(b"get a", {b"", b"lie"})], [(b"get a", {b""})])


def test_a_vote_after_the_values_were_released_still_has_its_evidence() -> None:
    cell = _cell(Liar)
    cell.cores[1].order_activation(DomainId("s1.g2"))
    cell.settle()
    _request(cell, LIAR)
    for core in cell.cores:
        core.parts.faults.on_timer = lambda *_: None  # type: ignore[method-assign]  # the late domain is not replaced
    cell.pass_time(3000, 100)
    (record,) = cell.cores[0].parts.requests.records(1)
    assert (record.is_complete, record.payload, record.values, _kept(cell, 0)) == (True, b"", {}, [])
    cell.proceed(LIAR)
    assert _kept(cell, 0) == [(b"get a", {b"", b"lie"})]


def test_the_vote_of_a_retired_domain_is_evidence_too() -> None:
    cell = _cell(Liar)
    _request(cell)
    cell.pass_time(5000, 500)
    active = [record.domain for record in cell.cores[1].cell.domains.values() if record.role.value == "active"]
    _request(cell, *active)
    voter, sequence = cell.cores[1].parts.voter, cell.cores[1].parts.requests.last
    voter.record_vote(LIAR, sequence, bytes(32))
    cell.proceed(*active)
    assert LIAR in voter.evidence.kept[sequence].record.votes


def test_the_oldest_disputes_are_dropped_by_count() -> None:
    evidence = Evidence()
    for sequence in range(DISPUTES_MAX + 1):
        evidence.keep(_record(sequence))
    assert list(evidence.kept) == list(range(1, DISPUTES_MAX + 1))


def test_values_that_arrive_later_count_towards_the_size_and_the_newest_dispute_stays() -> None:
    evidence, records = Evidence(), [_record(sequence, bytes(2 * REQUEST_BYTES_MAX)) for sequence in range(3)]
    half = bytes(BYTES_MAX // 2 - REQUEST_BYTES_MAX)
    for record in records:
        evidence.keep(record)
        record.values[b"vote"] = (half, b"")
    evidence.trim()
    assert list(evidence.kept) == [1, 2]
    evidence.add(records[2], b"other", half, half)
    evidence.trim()
    assert list(evidence.kept) == [2]
