"""Finds where two results differ, and names the likely cause. No I/O."""

import re
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from exec_wrapper.adapters.http.framings import reframe_git
from exec_wrapper.stores.files.names import is_disposable
from replica_manager.services.rehearsal.findings import Cause, Difference
from replica_manager.services.rehearsal.messages import split_reply
from replica_manager.services.rehearsal.places import BODY, generalize

_EPOCH: Final = re.compile(rb"(?<!\d)(\d{10})(?:\d{3}|\d{6}|\d{9}|\.\d+)?(?!\d)")
_TIME_OF_DAY: Final = re.compile(rb"(?:\d\d:(\d\d):(\d\d)|(?<!\d)\d{8}T?\d\d(\d\d)(\d\d))(?:\.\d+)?")
_ADDRESS: Final = re.compile(rb"0x[57][0-9a-f]{11}\b")
_DURATION_HEADER: Final = re.compile(
    rb"(?i)(?<![\w-])(?=[\w-]++:)([\w-]*(?:runtime|(?:response|process|execution)-time|timing|duration|elapsed)[\w-]*):"
)
_DURATION_TEXT: Final = re.compile(rb'(?i)(?:took|elapsed|_ms|(?:generated|rendered) in)[":= ]+\d{1,6}\.\d+.?')
_HEADER: Final = re.compile(rb"([\w-]+):")
_WORD: Final = re.compile(rb"\w+")
_TOKEN_BYTES_MAX: Final = 32
_CONTEXT_BYTES: Final = 256
_DAY_S: Final = 86_400
_ZONE_STEP_S: Final = 15 * 60
"""Time zones differ by multiples of this."""

Diagnosis = tuple[Cause, str]
"""A cause and the evidence for it."""


class Observation(NamedTuple):
    """What the host saw an instance do during one request."""

    start_s: float = 0.0
    """Wall-clock time, in seconds since 1970."""
    end_s: float = 0.0
    static_programs: frozenset[str] = frozenset()
    written: frozenset[str] = frozenset()
    """Files outside the stores that were written and still exist."""
    read: frozenset[str] = frozenset()
    """Files that this request read and an earlier request wrote."""
    has_called_outside: bool = False


def compare_replies(expected: bytes, actual: bytes) -> list[Difference]:
    """Return the most informative difference between two replies.

    The body is compared before the headers, because a different body also changes `Content-Length`.
    """
    if expected == actual:
        return []
    first, second = split_reply(expected), split_reply(actual)
    if first.status == second.status and first.body != second.body:
        return [Difference("reply body", first.body, second.body)]
    if first.head != second.head:
        return [Difference("reply head", first.head, second.head)]
    return [Difference("reply", expected, actual)]


def differing_headers(expected: bytes, actual: bytes) -> list[str]:
    """Return the names of the headers that differ between two replies with the same status."""
    first, second = (reply.partition(b"\r\n\r\n")[0].split(b"\r\n") for reply in (expected, actual))
    lines = [line for line in first + second if (line in first) != (line in second) and first[0] == second[0]]
    names = (found[1].decode() for found in map(_HEADER.match, lines) if found)
    return [name for name in dict.fromkeys(names) if name.lower() != "content-length"]


def context_of(difference: Difference, request: str) -> str:
    """Return what identifies a difference in a body across pages: the two words before it, or else the request."""
    if difference.place != BODY:
        return ""
    before = (difference.expected or b"")[: difference.offset][-_CONTEXT_BYTES:].decode("latin-1")
    words = re.findall(r"[A-Za-z]+", generalize(re.sub(r"[\w+/.-]+\Z", "", before)))
    return " ".join(words[-2:]) or generalize(request if "=" in request else request.partition("?")[0])


def cause_from_evidence(differences: Sequence[Difference], warm: Observation, other: Observation) -> Diagnosis | None:
    """Return the cause if it is evident from the two executions, without further trials."""
    if programs := warm.static_programs | other.static_programs:
        return Cause.STATIC_BINARY, f"{min(programs)} ran during the request"
    if all(map(_is_framing, differences)):
        return Cause.FRAMING, "the replies are equal once git's packets are joined"
    for difference in differences:
        if header := _header(difference, _DURATION_HEADER):
            return Cause.DURATION, f"the header {header} differs"
        if difference.place == BODY and any(_matches_at(_DURATION_TEXT, difference)):
            return Cause.DURATION, "the body differs in a number that is labelled like a duration"
        if token := _real_time_at(difference, other):
            return Cause.CLOCK, f"{token} is the real time of the replay"
    if files := [path for path in warm.read | other.read if not is_disposable(path)]:
        return Cause.UNLISTED_FILE, f"the request read {min(files)}, which an earlier request wrote"
    for difference in differences:
        if token := _kept_time(difference, other):
            place = f" in the header {header}" if (header := _header(difference)) else ""
            return Cause.START_TIME, f"{token}{place} is a recent time, but not that of the request"
        if any(_matches_at(_ADDRESS, difference)):
            return Cause.PROCESS, ""
    if all(map(_is_permutation, differences)):
        return Cause.ORDER, ""
    return None


def part_in_question(reply: bytes, differences: Sequence[Difference]) -> bytes:
    """Return the part of a reply on which restarted instances must agree, if the differences come from memory.

    A header that changes with each start, such as a rate limit's, must not make a stale body look random.
    """
    return split_reply(reply).body if any(difference.place == BODY for difference in differences) else reply


def cause_from_trials(
    is_repeatable: bool, differences: Sequence[Difference], is_like_warm: bool | None = None
) -> Diagnosis:
    """Return the cause, given whether newly started instances agree on the request.

    Such instances have equal stores and no history. If they agree, the history caused the difference: earlier requests
    left something in memory, or their background work overlapped with this request. `is_like_warm` says whether
    their update is that of the warm instance; it is None if the service is known to do background work.
    """
    named = "".join(f"; the header {header} differs" for header in map(_header, differences) if header)
    if not is_repeatable:
        return Cause.RANDOM, "newly started instances with equal state also differ" + named
    if all(difference.expected is None or difference.actual is None for difference in differences):
        if is_like_warm is None:
            return Cause.BACKGROUND, "only one instance made this change, and newly started instances agree"
        if all((difference.expected is not None) == is_like_warm for difference in differences):
            return Cause.FIRST_REQUEST, "every newly started instance makes this change"
    evidence = "newly started instances with equal state agree, so the result depends on earlier requests"
    return Cause.MEMORY, evidence + named


def _is_framing(difference: Difference) -> bool:
    place, expected, actual = difference
    return place == "reply body" and reframe_git(expected or b"") == reframe_git(actual or b"")


def _header(difference: Difference, pattern: re.Pattern[bytes] = _HEADER) -> str:
    head = difference.actual or b""
    found = pattern.match(head, head.rfind(b"\n", 0, difference.offset) + 1)
    return found[1].decode() if found and difference.place == "reply head" else ""


def _real_time_at(difference: Difference, observation: Observation) -> str:
    """Return the differing text if it is the real time of the observed execution, in any time zone; else empty."""
    seconds = range(int(observation.start_s) - 1, int(observation.end_s) + 2)
    for match in _matches_at(_EPOCH, difference):
        if int(match[1]) in seconds:
            return match[0].decode()
    for match in _matches_at(_TIME_OF_DAY, difference):
        minute, second = (int(group) for group in match.groups() if group)
        if any((minute * 60 + second - real) % _ZONE_STEP_S == 0 for real in seconds):
            return match[0].decode()
    return ""


def _kept_time(difference: Difference, observation: Observation) -> str:
    """Return the differing text if it is a Unix time of the last day, within an hour of the expected one."""
    for match in _matches_at(_EPOCH, difference):
        expected = _EPOCH.match(difference.expected or b"", match.start())
        is_recent = abs(int(match[1]) - observation.start_s) < _DAY_S
        if expected and is_recent and abs(int(match[1]) - int(expected[1])) < _DAY_S / 24:
            return match[0].decode()
    return ""


def _matches_at(pattern: re.Pattern[bytes], difference: Difference) -> Iterator[re.Match[bytes]]:
    """Yield the matches in the actual value that contain the first differing byte."""
    offset = difference.offset
    for match in pattern.finditer(
        difference.actual or b"", max(offset - _TOKEN_BYTES_MAX, 0), offset + _TOKEN_BYTES_MAX
    ):
        if match.start() <= offset < match.end():
            yield match


def _is_permutation(difference: Difference) -> bool:
    _, expected, actual = difference
    return bool(expected and actual and sorted(_WORD.findall(expected)) == sorted(_WORD.findall(actual)))
