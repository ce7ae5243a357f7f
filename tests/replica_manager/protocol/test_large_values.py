"""Large values in spool files, in frames of the wrapper protocol, in the intake's queue and between servers."""

import random
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from agreement.identifiers import MemberId
from exec_wrapper.protocol.framing import WireError, decode_from_wrapper, encode_frame
from exec_wrapper.protocol.wire import ApplyUpdates, Execute, Executed, Stage, Synced, ToWrapper, Tried, Try
from replica_manager.core.admission.admission import Admission, ReplyCache
from replica_manager.core.admission.gate import LargeRequests
from replica_manager.core.cell.entries import Fragment
from replica_manager.core.cell.state import CellState
from replica_manager.core.execution.errors import FeedMisuse
from replica_manager.core.execution.feed import SPOOLED_BYTES_LIMIT, OpenAnswers
from replica_manager.core.execution.request_log import RequestLog, RequestRecord
from replica_manager.core.faults.stall_clock import StallClock
from replica_manager.core.fragmentation import Fragmenter, FragmentSettings
from replica_manager.core.output import CoreOutput
from replica_manager.core.transfer.results import ResultTransfer
from replica_manager.intake.value_spool import ValueSpool
from replica_manager.protocol.identifiers import ClientId
from replica_manager.protocol.large_values import LARGE_BYTES, MemoryBuffer, collect, is_equal, is_view, view_of
from replica_manager.protocol.member_state import MemberState
from replica_manager.protocol.peer_messages import Result, ResultPart, ResultReceived
from replica_manager.protocol.requests import Outcome, Submission
from replica_manager.server.domains.wrapper_session import LargeFrameDecoder, frame_parts
from replica_manager.server.ordering.agreement_events import GAP_WAIT_MS_MAX, WaitingSnapshots
from replica_manager.server.storage.stored_state import LogCompactor
from tests.replica_manager.core.lockstep_cell import RecordingSink

LARGE = random.Random(1).randbytes(3 * LARGE_BYTES + 5)
TINY = FragmentSettings(entry_bytes_max=100, fragment_bytes=40, in_flight_max=3)
CLIENTS = [ClientId(bytes([number]) * 24) for number in range(3)]


def with_spool(directory: Path, test: Callable[[ValueSpool], None]) -> list[str]:
    failures: list[str] = []
    test(ValueSpool(directory, failures.append))
    return failures


def test_a_large_value_is_in_a_file_without_a_name_and_a_small_one_is_not(tmp_path: Path) -> None:
    def test(spool: ValueSpool) -> None:
        buffer = spool.new_buffer()
        buffer.append(LARGE)
        first = buffer.value()
        buffer.append(b"more")
        assert is_view(first)
        assert is_equal(buffer.value(), LARGE + b"more")
        assert is_equal(first, LARGE)
        assert (buffer.memory_bytes, list(tmp_path.iterdir())) == (0, [])
        assert type(collect(spool.new_buffer, b"a", b"b")) is bytes

    assert with_spool(tmp_path, test) == []


def test_without_a_disk_a_large_value_stays_in_memory_with_one_warning(tmp_path: Path) -> None:
    def test(spool: ValueSpool) -> None:
        assert collect(spool.new_buffer, LARGE, LARGE) == LARGE * 2

    (failure,) = with_spool(tmp_path / "missing", test)
    assert "No such file or directory" in failure


@pytest.mark.parametrize(
    "message",
    [
        Execute(1, 2, 3, bytes(32), LARGE),
        Try(2, 3, bytes(32), LARGE),
        Stage(2, LARGE),
        ApplyUpdates(1, 9, ((2, b"a"), (3, LARGE), (4, b"b"))),
    ],
    ids=type,
)
def test_a_large_frame_is_sent_without_a_copy(message: ToWrapper) -> None:
    parts = frame_parts(message)
    assert any(part is LARGE for part in parts)
    assert b"".join(parts) == encode_frame(message)


@pytest.mark.parametrize("read_bytes", [65_537, LARGE_BYTES, 10 * LARGE_BYTES])
def test_large_answers_are_decoded_between_small_ones(read_bytes: int) -> None:
    messages = [Synced(1), Executed(1, b"a", LARGE), Executed(2, LARGE, b""), Tried(4, b"a", LARGE), Synced(3)]
    stream, decoder = b"".join(map(encode_frame, messages)), LargeFrameDecoder(decode_from_wrapper(), MemoryBuffer)
    reads = (stream[at : at + read_bytes] for at in range(0, len(stream), read_bytes))
    assert [message for data in reads for message in decoder.feed(data)] == messages


def test_a_large_answer_before_garbage_still_counts() -> None:
    frame, decoder = encode_frame(Executed(1, b"a", LARGE)), LargeFrameDecoder(decode_from_wrapper(), MemoryBuffer)
    assert decoder.feed(frame[:100]) == []
    with pytest.raises(WireError) as error:
        decoder.feed(frame[100:] + bytes(10))
    assert error.value.messages == (Executed(1, b"a", LARGE),)


def test_many_downloads_at_once_retire_no_domain_but_they_have_a_limit() -> None:
    answers, size = OpenAnswers(), 64 * LARGE_BYTES
    for sequence in range(SPOOLED_BYTES_LIMIT // size):
        answers.keep(sequence, size)
    answers.settle(0)
    answers.keep(-1, size)
    with pytest.raises(FeedMisuse):
        answers.keep(-2, size)


def test_a_download_pushes_no_small_reply_out_of_the_cache() -> None:
    cache = ReplyCache(10, bytes_max=100)
    cache.keep(CLIENTS[0], 1, b"small")
    cache.keep(CLIENTS[1], 2, view_of(LARGE))
    assert cache.find(CLIENTS[0], 1) == b"small"
    assert is_equal(cache.find(CLIENTS[1], 2) or b"", LARGE)


def test_a_large_result_extends_the_stall_timeout_up_to_its_maximum() -> None:
    clock = StallClock(250, 5_000)
    clock.watch(1, 0, has_vote=True)
    assert clock.share(2_000, 10 * LARGE_BYTES) < 1 < clock.share(2_000, LARGE_BYTES - 1)
    assert clock.share(5_000, 100 * LARGE_BYTES) == 1


def test_a_checkpoint_waits_for_a_gap_between_large_entries_but_not_for_ever() -> None:
    cell, keeping = CellState(1, 10), LogCompactor(1_000, 100)
    cell.partials.add(0, Fragment(1, 1, 9 * len(LARGE), 0, 0, 2 * LARGE))
    assert keeping.next_step(cell, MemberState.SERVING, 0, 199) is None
    assert keeping.awaits_gap
    assert keeping.next_step(cell, MemberState.SERVING, 0, 200) is not None
    assert not keeping.awaits_gap


def test_a_snapshot_waits_for_such_a_gap_too() -> None:
    cell, waiting, learner = CellState(1, 10), WaitingSnapshots(), MemberId.server(1)
    waiting.want(learner, 0)
    assert waiting.take_due(cell, 0) == [learner]
    cell.partials.add(0, Fragment(1, 1, 9 * len(LARGE), 0, 0, 2 * LARGE))
    for now_ms in (0, GAP_WAIT_MS_MAX - 1):
        waiting.want(learner, now_ms)
        assert (waiting.take_due(cell, now_ms), waiting.awaits_gap) == ([], True)
    assert (waiting.take_due(cell, GAP_WAIT_MS_MAX), waiting.awaits_gap) == ([learner], False)


def queue_of() -> tuple[LargeRequests, Admission, CoreOutput]:
    """Submit a large request for each client, where two may wait."""
    cell, output = CellState(1, 10), CoreOutput()
    admission = Admission(cell, 10, len(LARGE), LARGE_BYTES)
    queue = LargeRequests(admission, Fragmenter(0, 1, FragmentSettings(), cell), 2 * len(LARGE))
    for client in CLIENTS:
        cell.clients.open(client, 1)
        queue.submit(RecordingSink(), Submission(client, 1, LARGE), 1, bytes(16), output)
        queue.maybe_order(output)
    return queue, admission, output


def test_large_requests_are_ordered_one_after_another_and_bounded() -> None:
    queue, admission, output = queue_of()
    assert [(reply.client, reply.outcome) for reply in output.replies] == [(CLIENTS[2], Outcome.UNAVAILABLE)]
    assert (len(output.large_proposals), admission.waiting_bytes) == (1, 0)
    admission.on_decided(output, CLIENTS[0], 1, Outcome.ANSWERED)
    queue.maybe_order(output)
    assert (len(output.large_proposals), admission.large_bytes) == (2, len(LARGE))


def transfers() -> tuple[ResultTransfer, ResultTransfer, RequestRecord]:
    requests, record = RequestLog(), RequestRecord(1, CLIENTS[0], 1, 1, b"", b"")
    requests.append(1, record)
    return ResultTransfer(TINY, RequestLog(), 1, MemoryBuffer), ResultTransfer(TINY, requests, 1, MemoryBuffer), record


@pytest.mark.parametrize("seed", range(20))
def test_a_large_result_arrives_over_a_link_that_loses_repeats_and_reorders(seed: int) -> None:
    draw = random.Random(seed)
    result = Result(1, draw.randbytes(draw.choice((0, 40, 333))), draw.randbytes(draw.choice((101, 400))))
    (sender, receiver, _), wire, arrived = transfers(), CoreOutput(), None
    for now_ms in range(0, 600_000, 50):
        if now_ms % 500 == 0:
            wire.sends.append((1, result))  # the receiver asks again
        sender.divert(now_ms, wire)
        sender.on_timer(now_ms, wire)
        messages, wire.sends = [one for _, one in wire.sends for _ in range(draw.choice((0, 1, 1, 1, 2)))], []
        for message in draw.sample(messages, len(messages)):
            if isinstance(message, ResultReceived):
                sender.on_received(1, message, now_ms, wire)
                continue
            assert isinstance(message, ResultPart)
            arrived = arrived or receiver.on_part(0, message, wire)
        if arrived is not None:
            break
    assert arrived == result


def test_a_result_is_sent_once_and_ends_when_the_receiver_has_it_from_elsewhere() -> None:
    (sender, receiver, record), wire, back = transfers(), CoreOutput(), CoreOutput()
    wire.sends += [(1, Result(1, bytes(4_000), b""))] * 2
    sender.divert(0, wire)
    assert len(wire.sends) == TINY.in_flight_max
    record.is_complete = True
    assert receiver.on_part(0, wire.sends[0][1], back) is None
    later = replace(wire, sends=[])
    sender.on_received(1, back.sends[0][1], 1, later)
    sender.on_timer(10_000, later)
    assert later.sends == []
