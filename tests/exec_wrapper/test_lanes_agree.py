"""Any number of lanes, any batch boundaries and any order of completion give the results of sequential execution."""

import random
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

import pytest

from exec_wrapper.examples import key_value_commands as commands
from exec_wrapper.lanes import Job
from exec_wrapper.protocol.framing import decode_from_wrapper, encode_frame
from exec_wrapper.protocol.wire import Execute, Executed, FromWrapper, Read, ReadDone, Sync, Synced, ToWrapper
from exec_wrapper.service_adapter import RequestContext
from exec_wrapper.session import Session
from tests.exec_wrapper.conversation import HELLO
from tests.exec_wrapper.memory_link import MemoryChannel, serving
from tests.exec_wrapper.reading_service import ReadingService
from tests.tiers import long, release

KEYS = (b"a", b"b", b"c", b"hit", b"lazy 1", b"lazy 2")


class History(NamedTuple):
    """Frames, and what plain sequential execution makes of them."""

    frames: list[ToWrapper]
    answers: list[FromWrapper]
    """One for each frame."""
    state: bytes


def random_payload(source: random.Random) -> bytes:
    key, choice = source.choice(KEYS), source.random()
    if choice < 0.05:
        return commands.encode_set(key, source.randbytes(4))
    if choice < 0.1:
        return commands.encode_delete(key)
    return commands.encode_get(key) if choice < 0.5 else commands.encode_scan(key, 4)


def state_of(service: ReadingService) -> bytes:
    return b"".join(service.take_state(service.cursor(), 1, 1 << 16))


def sequential_history(source: random.Random, count: int) -> History:
    """Only `execute` computes the expected answers. For a `Read` it runs on a copy of the state."""
    service, copy, history, previous = ReadingService(1), ReadingService(1), History([], [], b""), 0
    for token in range(count):
        payload, context = (
            random_payload(source),
            RequestContext(previous + source.randint(1, 2), token, b"%32d" % token),
        )
        if source.random() < 0.5:
            history.frames.append(Execute(previous, *context[:3], payload))
            history.answers.append(Executed(context.sequence, *service.execute(payload, context)))
            previous = context.sequence
        else:
            copy.set_state(1, 1, iter([state_of(service)]))
            reply, update = copy.execute(payload, context)
            is_answered = not update and payload.startswith(tuple(service.read_prefixes))
            history.frames.append(Read(token, *context[:3], payload))
            history.answers.append(ReadDone(token, is_answered, reply if is_answered else b""))
        if source.random() < 0.02:
            history.frames.append(Sync())
            history.answers.append(Synced(previous + 1))
    return history._replace(state=state_of(service))


def batches(frames: Sequence[ToWrapper], source: random.Random) -> Iterator[bytes]:
    """Cut the stream anywhere after the `Hello`."""
    data, position = b"".join(map(encode_frame, frames)), 0
    yield encode_frame(HELLO)
    while position < len(data):
        size = source.randint(1, source.choice((50, 300, 3000)))
        yield data[position : position + size]
        position += size


def with_seeded_schedule(service: ReadingService, history: History, source: random.Random) -> list[FromWrapper]:
    session = Session(service, "image", lambda: None, None, use_lanes=True)
    waiting, running = list(batches(history.frames, source))[::-1], list[Job]()
    while waiting or running or session.has_input:
        choice = source.random()
        if waiting and choice < 0.3 and not session.has_input:
            session.feed(waiting.pop())
        elif running and choice < 0.5:
            job = running.pop(source.randrange(len(running)))
            session.finish_read(job, session.reads.run(job.lane, job.request))
        elif session.has_lanes and session.reads.is_open and (started := session.start_read()):
            running.append(started)
        elif not running:
            session.step()
    return decode_from_wrapper().feed(session.take_output())[1:]


def with_threads(service: ReadingService, history: History, source: random.Random) -> list[FromWrapper]:
    channel = MemoryChannel()
    with serving(service, channel):
        for batch in batches(history.frames, source):
            channel.input.put(batch)
        return channel.hear(1 + len(history.frames))[1:]


def of_kind(kind: type, answers: Sequence[FromWrapper]) -> list[FromWrapper]:
    return [answer for answer in answers if isinstance(answer, kind)]


def check_order(answers: Sequence[FromWrapper], history: History) -> None:
    """`Executed` follows all earlier requests' answers. `Synced` covers what was sent before it or is answered."""
    places = {answer: place for place, answer in enumerate(answers)}
    latest = -1
    for expected in history.answers:
        if not isinstance(expected, Synced):
            assert isinstance(expected, ReadDone) or places[expected] > latest
            latest = max(latest, places[expected])
    wanted, executed = iter(of_kind(Synced, history.answers)), 0
    for answer in answers:
        if isinstance(answer, Executed):
            executed = answer.sequence
        elif isinstance(answer, Synced):
            assert answer.cursor == executed + 1
            assert answer >= next(wanted)
    assert next(wanted, None) is None


@pytest.mark.parametrize("count", [400, long(5000), release(50_000)])
@pytest.mark.parametrize("lanes", [1, 2, 8])
@pytest.mark.parametrize("run", [with_seeded_schedule, with_threads])
def test_lanes_agree_with_sequential_execution(
    run: Callable[[ReadingService, History, random.Random], list[FromWrapper]], lanes: int, count: int
) -> None:
    history, service = sequential_history(random.Random(count), count), ReadingService(lanes)
    answers = run(service, history, random.Random(lanes))
    assert of_kind(Executed, answers) == of_kind(Executed, history.answers)
    assert sorted(of_kind(ReadDone, answers)) == of_kind(ReadDone, history.answers)
    assert state_of(service) == history.state
    check_order(answers, history)
    assert service.reads.count(commands.encode_get(b"hit")) > count // 100, "the history has reads that write"
