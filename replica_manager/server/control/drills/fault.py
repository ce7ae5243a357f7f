"""The fault of a drill, on the server that hosts the domain.

The fault is real to the core. A lie changes the domain's frame before the core reads it, and a hang or crash goes to
the hypervisor directly. The drill then only observes how the core responds.
"""

import contextlib
import re
import time
from collections.abc import Callable, Sequence
from typing import NamedTuple

from exec_wrapper.protocol.checked_requests import is_checked
from exec_wrapper.protocol.operator_requests import PREFIX
from exec_wrapper.protocol.wire import Executed, FromWrapper
from replica_manager.core.execution.power import Power
from replica_manager.core.execution.request_log import RequestRecord
from replica_manager.core.voting.split_votes import split_digest
from replica_manager.core.voting.vote_count import vote_digest
from replica_manager.hypervisor.interface import HypervisorError
from replica_manager.protocol.drills import DrillState
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.large_values import LARGE_BYTES
from replica_manager.server.replica import ReplicaServer

SELECTIVE_S, SELECTIVE_REPLIES = 1.5, 20
"""For this long, or for this many replies, a lie waits for a reply with a price in it."""
_DESCRIPTIONS = {"lie": "a reply of {} is falsified", "hang": "{} is frozen", "crash": "{} is killed"}


class Fault:
    """Makes one local domain fail, once."""

    def __init__(self, server: ReplicaServer, state: DrillState, objection: Callable[[], str]) -> None:
        """`objection` returns why the cell cannot afford the fault at this moment, or an empty string."""
        self._server = server
        self._state = state
        self._objection = objection
        self._domain = DomainId(state.domain)
        self._pass_on = server.domains.on_frames
        """The usual receiver of frames. It is not the core, which must not see those of an updater."""
        self._armed_s = self._injected_s = 0.0
        self._passed_count = 0
        self._is_frozen = False
        self._lie: tuple[RequestRecord, bytes] | None = None
        """The request, and the vote that the falsified reply amounts to."""

    @property
    def age_ms(self) -> float:
        """The time since the fault was injected."""
        return round(1000 * (time.monotonic() - self._injected_s), 1)

    @property
    def is_undecided(self) -> bool:
        """Whether a lie was told, and its request is not stable yet."""
        return self._lie is not None and self._lie[0].stable_digest is None

    @property
    def is_outvoted(self) -> bool:
        """Whether a lie was told, and its request has become stable with another result."""
        return self._lie is not None and self._lie[0].stable_digest not in (None, self._lie[1])

    async def start(self) -> None:
        """Freeze or kill the domain, or arm a lie, which is injected when the domain next replies.

        Raises:
            HypervisorError: the hypervisor refused.
        """
        if self._state.kind == "lie":
            self._armed_s = time.monotonic()
            self._server.domains.on_frames = self._on_frames
            return
        self._note_injected()
        self._is_frozen = self._state.kind == "hang"
        await self._server.domains.strike(self._domain, "suspend" if self._is_frozen else "destroy")

    def disarm(self) -> None:
        """Tell no lie from now on."""
        self._server.domains.on_frames = self._pass_on

    async def withdraw(self) -> None:
        """Disarm a lie, and let a frozen domain run again unless the core has suspended or retired it meanwhile."""
        self.disarm()
        feed, was_frozen = self._server.core.feeds.get(self._domain), self._is_frozen
        self._is_frozen = False
        if was_frozen and feed is not None and feed.power is Power.RUNNING:
            with contextlib.suppress(HypervisorError):  # the core's timeouts then replace the domain
                await self._server.domains.strike(self._domain, "resume")

    def _on_frames(self, domain: DomainId, frames: Sequence[FromWrapper]) -> None:
        if domain == self._domain:
            frames = [self._maybe_falsify(frame) if isinstance(frame, Executed) else frame for frame in frames]
        self._pass_on(domain, frames)

    def _maybe_falsify(self, frame: Executed) -> Executed:
        core = self._server.core
        record = core.request(frame.sequence)
        if self._state.is_injected or record is None or len(frame.reply) > LARGE_BYTES:
            return frame
        is_of_operator = record.payload[: len(PREFIX)] == PREFIX and not is_checked(record.payload)
        is_exempt = record.is_continuation or is_of_operator  # Z8: a run cannot be outvoted.
        lie = None if is_exempt else falsify(bytes(frame.reply))
        is_selective = self._passed_count < SELECTIVE_REPLIES and time.monotonic() < self._armed_s + SELECTIVE_S
        # The objection is checked here too, because a real fault may have come since the drill's last tick.
        if lie is None or (lie.can_improve and is_selective) or self._objection():
            self._passed_count += 1
            return frame
        self.disarm()
        digest = split_digest if core.cell.mode.is_best_effort else vote_digest
        self._lie, self._state.sequence = (record, digest(lie.reply, frame.update)), frame.sequence
        self._note_injected()
        return frame._replace(reply=lie.reply)

    def _note_injected(self) -> None:
        state = self._state
        state.is_injected, self._injected_s = True, time.monotonic()
        text = f"drill: {_DESCRIPTIONS[state.kind].format(state.domain)}"
        values = {"drill": state.id, "fault": state.kind, "domain": state.domain, "sequence": state.sequence}
        self._server.events.record("drill_injected", text=text, **values)


# -- lies ------------------------------------------------------------------------------------------------------
# A reply is falsified the way an intruder would: it stays well-formed, but a price, a number or a word differs. The
# length never changes, so neither does the framing of any protocol.

SEARCHED_BYTES_MAX = 64 * 1024
"""Replies are untrusted, and the search blocks the event loop."""
_HTTP_HEAD = re.compile(rb"HTTP/1\.[01] (?P<status>\d{3}).*?\r\n\r\n", re.DOTALL)
_OPAQUE = re.compile(
    rb"(?im)^(?:content-encoding|transfer-encoding):|^content-type: *(?!text/|[^\r]{0,80}(?:json|xml))\S"
)
_CONTENT_STARTS = (b"<main", b"<h1", b"<body")
_TEXT_NODE = re.compile(rb"<(?!script|style)[^<>]{1,500}>([^<>]+)")
_PRICE = re.compile(rb"(?<![\w.,])\d[\d,]{0,12}\.\d\d(?![\w.])")
_WORD = re.compile(rb"(?<![\w&\\%])[A-Za-z]{4,9}\b(?!\"\s*:)")
_JSON_LITERALS = (b"true", b"false", b"null")
_WORDS = {len(word): word for word in (b"fake", b"bogus", b"forged", b"altered", b"tampered", b"falsified")}


class Lie(NamedTuple):
    """A falsified reply."""

    reply: bytes
    can_improve: bool
    """Whether another reply of this service may give a lie that is easier to recognize."""


def falsify(reply: bytes) -> Lie | None:
    """Return a reply that differs from `reply` in one place; None if `reply` is empty."""
    searched = reply[:SEARCHED_BYTES_MAX]
    head = _HTTP_HEAD.match(searched)
    if head is None:
        return Lie(_with_other_byte(reply, len(reply) - 1), can_improve=False) if reply else None
    spans = [] if _OPAQUE.search(head[0]) else _text_spans(searched, head.end())
    for span in spans:
        if price := _PRICE.search(searched, *span):
            return Lie(_with_other_byte(reply, price.start()), can_improve=False)
    for span in spans:
        for word in _WORD.finditer(searched, *span):
            other = _WORDS[len(word[0])]
            if word[0] not in (other, *_JSON_LITERALS):
                return Lie(reply[: word.start()] + other + reply[word.end() :], can_improve=True)
    return Lie(_with_other_byte(reply, head.end("status") - 1), can_improve=True)


def _text_spans(reply: bytes, body_start: int) -> list[tuple[int, int]]:
    """Return where the body has text that a reader sees: between the tags of a page's content, or else all of it."""
    for tag in _CONTENT_STARTS:
        if (start := reply.find(tag, body_start)) >= 0:
            return [node.span(1) for node in _TEXT_NODE.finditer(reply, start)]
    return [(body_start, len(reply))]


def _with_other_byte(reply: bytes, offset: int) -> bytes:
    """Replace a digit by a digit, a letter by a letter, and anything else by its neighbour."""
    old = reply[offset : offset + 1]
    if old.isdigit():
        new = b"3" if old == b"9" else b"9"
    elif old.isalpha():
        new = b"y" if old == b"x" else b"x"
    else:
        new = bytes([old[0] ^ 1])
    return reply[:offset] + new + reply[offset + 1 :]
