"""The content of a *round*, one request with the next step of each of several writers, and of its reply. No I/O.

Only some rounds are ordered. Each round therefore names its *base*, the last ordered round, and carries a *record* of
each step since then, so that a replica can catch up. See docs/internals/rules/postgresql-concurrency.md, C1 and C2.
"""

import json
import struct
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from exec_wrapper.protocol.sql import requests
from exec_wrapper.protocol.sql.requests import Drawn, Reply, Request

WRITERS_MAX = 20
"""How many transactions can be open in rounds. Each has a connection in every active replica."""
NO_BASE = bytes(8)
EXECUTED = (requests.IDLE, requests.IN_BLOCK, requests.ABORTED)
"""With any other status, a step has had no effect."""
_COMMITS = b"\xff" * 4
_STEP = struct.Struct(">8s8s????16sIII")


class RoundStep(NamedTuple):
    """A step of one transaction. Once it has its digest, it is a *record*, from which a replica can repeat it."""

    key: bytes
    """Names the transaction."""
    attempt: bytes
    """Names this execution, for `CANCEL`. A record may instead have `_COMMITS` and the fact `commits` here."""
    may_commit: bool = False
    only_commits: bool = False
    is_bare: bool = False
    """It cannot run under a savepoint, for example because it has a savepoint command."""
    names_holders: bool = False
    digest: bytes = b""
    session: bytes = b""
    """Only the first step of a transaction has this."""
    data: bytes = b""
    """The part of the transcript that no round has executed yet."""
    drawn: Sequence[Drawn] = ()

    def encode(self) -> bytes:
        """Return the step in a form that can be concatenated."""
        return self._encode(self.attempt, self.digest, self.drawn)

    def record(self, reply: Reply) -> bytes:
        """Return the encoded record of the step."""
        attempt = _COMMITS + reply.facts["commits"].to_bytes(4, "big") if "commits" in reply.facts else self.attempt
        return self._encode(attempt, reply.digest, reply.facts.get("drawn", ()))

    def _encode(self, attempt: bytes, digest: bytes, drawn: Sequence[Drawn]) -> bytes:
        text = json.dumps(drawn).encode() if drawn else b""
        head = _STEP.pack(self.key, attempt, *self[2:6], digest, len(self.session), len(self.data), len(text))
        return head + self.session + self.data + text

    @property
    def commits(self) -> int:
        """The fact `commits` of the reply from which this record was made, or 0."""
        return int.from_bytes(self.attempt[len(_COMMITS) :], "big") if self.attempt.startswith(_COMMITS) else 0


def read_steps(data: bytes) -> Iterator[RoundStep]:
    """Decode concatenated steps or records."""
    end = 0
    while end < len(data):
        *fields, session_bytes, data_bytes, drawn_bytes = _STEP.unpack_from(data, end)
        start = end + _STEP.size + session_bytes
        end = start + data_bytes + drawn_bytes
        drawn = [tuple(sequence) for sequence in json.loads(data[end - drawn_bytes : end])] if drawn_bytes else ()
        yield RoundStep._make([*fields, data[start - session_bytes : start], data[start : start + data_bytes], drawn])


def round_request(name: bytes, base: bytes, records: bytes, steps: Iterable[RoundStep], is_ordered: bool) -> Request:
    """Return the request for a round.

    `base` names the last ordered round, if that has left a transaction open. `records` are those since then.
    """
    action, tail = requests.ORDERED_ROUND if is_ordered else requests.ROUND, b"".join(step.encode() for step in steps)
    return Request(action, base, name, len(records), tail=records + tail, sharing=requests.IN_ROUND)


def split_round(request: Request) -> tuple[bytes, list[RoundStep]]:
    """Return the records and the steps of a `round_request`."""
    return request.tail[: request.staged_bytes], list(read_steps(request.tail[request.staged_bytes :]))


def round_reply(replies: Sequence[Reply]) -> Reply:
    """Return the reply to a round that was executed."""
    uses = {subject for reply in replies for subject in reply.facts.get("uses", ())}
    return Reply(requests.EXECUTED_ROUND, join_replies(replies), facts={"uses": sorted(uses)} if uses else {})


def join_replies(replies: Iterable[Reply]) -> bytes:
    """Return the output of a round."""
    return b"".join(len(body).to_bytes(4, "big") + body for body in map(Reply.pack, replies))


def read_replies(output: bytes) -> Iterator[Reply]:
    """Reverse `join_replies`."""
    end = 0
    while end < len(output):
        start, end = end + 4, end + 4 + int.from_bytes(output[end : end + 4], "big")
        yield requests.unpack_reply(output[start:end])
