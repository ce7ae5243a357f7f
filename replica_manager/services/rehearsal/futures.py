"""Finds the writes that a service's timers still owe, and the timers that write without a cause.

Given the same stores and the same future, a used instance and a fresh one must write the same. The *future* is a leap
of the clock by a second, a minute, an hour and a day, and then a graceful stop.
"""

import re
from collections.abc import Callable, Container, Iterator
from typing import Final

from exec_wrapper.protocol.operator_requests import FUTURE_JOB, JOB, OperatorRequest
from exec_wrapper.protocol.wire import UNSAVED_WORK
from replica_manager.services.rehearsal import places
from replica_manager.services.rehearsal.findings import Cause, Difference, Finding
from replica_manager.services.rehearsal.messages import printable, split_reply
from replica_manager.services.rehearsal.replica import Replica, Transcript, read_parts, write_parts

SETTLE_MS: Final = 5000
"""How long after a reply timers may fire, if the service has no `settle_s`. Its hooks wait as long for them."""
_COMPARISONS_MAX: Final = 3
_LATER_US: Final = 32 * 86_400 * 1_000_000
_LEAP, _STOP = (OperatorRequest(JOB, FUTURE_JOB, arguments).encode() for arguments in ((), ["stop"]))


def finding_of(notice: str) -> Finding:
    """Return the finding for the text of an `UNSAVED_WORK`."""
    return _finding(Cause.UNSAVED, f"before a restart, {notice}", places.labels_in(notice))


def late_writes(
    replica: Replica, transcript: Transcript, skipped: Container[int], on_request: Callable[[int], None]
) -> Iterator[Finding]:
    """Execute all requests on an instance that lets timers fire after each reply. Yield its additional writes."""
    comparison_count = 0
    for number in range(1, transcript.cursor):
        on_request(number)
        if number in skipped:
            replica.apply_until(number + 1)
            continue
        expected, actual = transcript.update(number), replica.wrapper.execute(*transcript.request(number)).update
        if len(actual) > len(expected) and comparison_count < _COMPARISONS_MAX:
            comparison_count += 1
            differences = replica.compare_updates(expected, actual)
            if late := _places([difference for difference in differences if difference.expected is None]):
                evidence = f"within {SETTLE_MS // 1000} s after the reply, it changes {', '.join(late)}"
                yield _finding(Cause.UNSAVED, evidence, late, number)
        yield from (finding_of(notice.text) for notice in replica.wrapper.take_notices() if notice.kind == UNSAVED_WORK)


def look_ahead(replica: Replica, timestamp_us: int, seed: bytes) -> Iterator[Finding]:
    """Compare the future of a supervised instance with the one that it has after a restart."""
    wrapper, cursor = replica.wrapper, replica.wrapper.cursor
    write_parts(path := replica.scratch_path("present"), wrapper.take_state())
    # Both lists have the result of the leap, and then that of the stop. `names` has those of `used`, then of `fresh`.
    used = [wrapper.execute(job, timestamp_us, seed) for job in (_LEAP, _STOP)]
    wrapper.set_state(cursor, read_parts(path))
    fresh = [wrapper.execute(job, timestamp_us, seed) for job in (_LEAP, _STOP)]
    replies = [split_reply(executed.reply) for executed in (*used, *fresh)]
    if failed := next((reply for reply in replies if reply.status != 200), None):
        yield Finding(Cause.DAEMON, 0, "", f"the service's timers could not be examined: {printable(failed.body)}")
        return
    names = [re.sub(r" \(pid \d+\)", "", printable(reply.body)) or "a process" for reply in replies]
    scheduled = _places(replica.compare_updates(b"", fresh[0].update))
    if scheduled:
        yield _finding(Cause.SCHEDULER, f"within a day, {names[2]} changes {', '.join(scheduled)}", scheduled)
    else:  # A leap does not move the agreed time, by which a scheduler may choose the records that are due.
        wrapper.set_state(cursor, read_parts(path))
        later = wrapper.execute(_LEAP, timestamp_us + _LATER_US, seed)
        if due := _places(replica.compare_updates(b"", later.update)):
            yield _finding(Cause.SCHEDULER, f"a month later, a timer changes {', '.join(due)}", due)
    for at, when in enumerate(("within a day", "when it is stopped")):
        differences = replica.compare_updates(used[at].update, fresh[at].update)
        if owed := [place for place in _places(differences) if place not in scheduled]:
            evidence = f"{when}, {names[at]} changes {', '.join(owed)}; a restarted process does not do the same"
            yield _finding(Cause.UNSAVED, evidence, owed)


def repeat_after_timers(replica: Replica, transcript: Transcript, number: int) -> None:
    """Execute a request when the timers have just fired, so that none saves its write by chance."""
    request = transcript.request(number)
    replica.fill(number)
    replica.wrapper.execute(_LEAP, request.timestamp_us, request.seed)
    replica.wrapper.execute(*request)


def _places(differences: list[Difference]) -> list[str]:
    return list(dict.fromkeys(difference.place.removesuffix(" (metadata)") for difference in differences))


def _finding(cause: Cause, evidence: str, labels: list[str], number: int = 0) -> Finding:
    return Finding(cause, number, "", evidence, subjects=labels, detail=cause.value)
