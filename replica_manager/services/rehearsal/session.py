"""Keeps the clients' requests of a rehearsal, so that they can be repeated under other settings."""

import hashlib
import re
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Final

from replica_manager.services.rehearsal.findings import Outcome
from replica_manager.services.rehearsal.messages import VISIT, Reply, request_line, split_reply
from replica_manager.services.rehearsal.streamed_replies import RepeatedReplies

TOKEN: Final = re.compile(rb"(?<![\w-])(?=[A-Za-z_-]*\d|[\w-]{20})[\w-]{12,}")
"""Matches what is probably a generated value, such as a session id or a memory address."""
_EXAMINED_BYTES: Final = 1 << 20


class Session:
    """The requests with their times and seeds, and the replies that their clients got."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._contexts: list[tuple[int, bytes]] = []

    def append(self, payload: bytes, timestamp_us: int, seed: bytes, reply: bytes) -> None:
        """Add the next request."""
        for kind, data in (("request", payload), ("reply", reply[:_EXAMINED_BYTES])):
            (self._directory / f"{len(self._contexts)}.{kind}").write_bytes(data)
        self._contexts.append((timestamp_us, seed))

    def replay(self, send: Callable[[bytes, int, bytes], bytes]) -> None:
        """Send the requests again. If the service now issues other cookies or tokens, later requests carry those."""
        cookies: dict[bytes, bytes] = {}
        tokens: dict[bytes, bytes] = {}
        replies = RepeatedReplies()
        for index, context in enumerate(self._contexts):
            payload, reply = ((self._directory / f"{index}.{kind}").read_bytes() for kind in ("request", "reply"))
            payload = payload if request_line(payload) == VISIT else _renew(payload, cookies, tokens)
            for _, *both in replies.take(index, payload, reply, send(payload, *context)[:_EXAMINED_BYTES]):
                old, new = map(split_reply, both)
                issued = _cookies(new)
                cookies |= {pair: issued[name] for name, pair in _cookies(old).items() if name in issued}
                # Pair the old and the new tokens by their order, in the head and in the body.
                for first, second in (map(_tokens, pair) for pair in ((old.head, new.head), (old.body, new.body))):
                    pairs = zip(first, second, strict=True) if len(first) == len(second) else ()
                    tokens |= {was: now for was, now in pairs if was != now and len(was) == len(now)}


def outcome_of(number: int, request: str, data: bytes, has_written: bool) -> Outcome:
    """Summarize what a client got."""
    reply = split_reply(data)
    words = re.findall(rb"[\w\x80-\xff]+", TOKEN.sub(b"token", reply.body[:_EXAMINED_BYTES]))
    wording = [re.sub(rb"\d+", b"0", word) for word in words if not word.isdigit()]
    wording += [b"0"] if len(wording) < len(words) else []  # A timer may have added to a list of numbers.
    return Outcome(number, request, reply.status, has_written, _digest(wording))


def _renew(payload: bytes, cookies: dict[bytes, bytes], tokens: dict[bytes, bytes]) -> bytes:
    """Replace the former cookies and tokens in a request. A token keeps its length, so `Content-Length` is right."""
    head, gap, body = payload.partition(b"\r\n\r\n")
    payload = re.sub(rb"[^\s;]+", lambda found: cookies.get(found[0], found[0]), head) + gap + body
    return TOKEN.sub(lambda found: tokens.get(found[0], found[0]), payload) if tokens else payload


def _cookies(reply: Reply) -> dict[bytes, bytes]:
    pairs = (line.partition(";")[0].encode("latin-1") for line in reply.headers("set-cookie"))
    return {pair.partition(b"=")[0]: pair for pair in pairs}


def _tokens(data: bytes) -> list[bytes]:
    return TOKEN.findall(data, 0, _EXAMINED_BYTES)


def _digest(words: Iterable[bytes]) -> bytes:
    return hashlib.sha256(b" ".join(sorted(words))).digest()
