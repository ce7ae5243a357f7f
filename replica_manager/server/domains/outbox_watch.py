"""Turns the domains' notices about mail, outside calls and jobs into events, warnings and figures.

A notice is only a domain's claim, and the domain may lie. So a notice never degrades the health, a warning contains no
text from a domain, and both the number and the size of the events are limited.
"""

import json
import re
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from typing import Final

import msgspec

from exec_wrapper.protocol.wire import EFFECT_ABANDONED, JOB_DEAD, OUTBOX, OUTBOX_FULL, UNLISTED_CALL, OutboxReport
from replica_manager.protocol.health import Condition, Effect, Kind
from replica_manager.protocol.status import Outbox

GATEWAY_SILENCE_S: Final = 15.0
"""A gateway polls the cell every second."""
BUSY_MS: Final = 3000
"""Polls wait behind a request that takes this long. They get as long again to arrive after it."""
DELAY_S: Final = 300
"""Mail that has waited for this long despite a gateway is delayed."""
FULL_SHARE: Final = 0.9
INCIDENT_MEMORY_S: Final = 3600.0
INCIDENTS_MAX: Final = 30
"""The most events of one kind within `INCIDENT_MEMORY_S`."""
_REPORT: Final = msgspec.defstruct(
    "Report", [(name, type(value), value) for name, value in OutboxReport()._asdict().items()]
)
_CALL: Final = re.compile(
    r"([A-Z]{1,16}|\*) (https?://[A-Za-z0-9.:\[\]-]{1,260})((?:/[A-Za-z._-]{1,24}[0-9]?(?=/|\Z)){0,8})(/?)"
)
"""The path ends before its first segment that is not a plain word, since that may be an id or a token."""
_WARNINGS: Final = {
    Kind.NO_GATEWAY: "no gateway polls the cell, so mail, outside calls and jobs wait; start it with `spare deploy`",
    Kind.NO_RELAY: "mail waits, because the gateway has no relay; set `relay` in [mail] of service.toml, and run "
    "`spare deploy`",
    Kind.MAIL_DELAYED: f"mail or a webhook has waited for over {DELAY_S // 60} minutes; `spare outbox` shows why",
    Kind.MAIL_FAILED: "mail or a webhook has failed; see `spare outbox`, and then retry or delete it",
    Kind.OUTBOX_FULL: "the outbox is nearly full, and will refuse new mail; see `spare outbox`",
}


@dataclass(slots=True)
class OutboxClaim:
    """What one domain has reported about its outbox."""

    report: OutboxReport = field(default_factory=OutboxReport)
    has_daemons: bool = False
    polled_s: float | None = None
    """When the report last showed a new poll of a gateway. The agreed time need not be the time of this host."""


class OutboxWatch:
    """The mail, outside calls and jobs of the service on one server."""

    def __init__(self, record: Callable[..., None], clock: Callable[[], float]) -> None:
        """`record` records an event, and `clock` returns monotonic time in seconds."""
        self._record, self._clock = record, clock
        self._busy_until_s = float("-inf")
        self._recent: dict[str, list[tuple[float, str]]] = {}
        """By kind of event, the time and the subject of the recent ones."""

    def on_notice(self, domain: str, claim: OutboxClaim, kind: str, text: str) -> None:
        """Take a notice. Unknown kinds and malformed reports are ignored."""
        if kind == OUTBOX:
            self._on_report(domain, claim, text)
        elif kind in (UNLISTED_CALL, EFFECT_ABANDONED):
            found = _CALL.match(text)
            method, url = (found[1], "".join(found.groups()[1:])) if found else ("*", "an invalid URL")
            call = f"{method} {url}".removeprefix("* ")
            if kind == EFFECT_ABANDONED and self._admits(kind):
                self._record("effect_abandoned", domain=domain, call=call)
            elif kind == UNLISTED_CALL and self._admits(kind, call):
                rule = f"[[outside]] url = {json.dumps(url)}" + f', methods = ["{method}"]' * (method != "*")
                self._record("unlisted_call", domain=domain, call=call, rule=rule if found else "")
        elif kind == JOB_DEAD and self._admits(kind):
            self._record("job_dead", domain=domain, reason=printable(text))
        elif kind == OUTBOX_FULL and self._admits(kind, kind):
            self._record("outbox_full", domain=domain, reason="a webhook" if _CALL.match(text) else "a mail")

    def _on_report(self, domain: str, claim: OutboxClaim, text: str) -> None:
        try:
            report = OutboxReport(*msgspec.structs.astuple(msgspec.json.decode(text, type=_REPORT)))
        except msgspec.DecodeError, UnicodeError, RecursionError:
            return
        if not all(0 <= figure <= 2**53 for figure in report if isinstance(figure, int)):
            return
        former, claim.report = claim.report, report
        if report.gateway_us != former.gateway_us:
            claim.polled_s = self._clock()
        # A domain that no gateway polls has only loaded the failed items, and has nothing new to tell.
        if report.failed > former.failed and self._is_polled(claim) and self._admits("mail_failed"):
            self._record("mail_failed", domain=domain, failed=report.failed, reason=printable(report.error))

    def _is_polled(self, claim: OutboxClaim) -> bool:
        return claim.polled_s is not None and self._clock() <= claim.polled_s + GATEWAY_SILENCE_S

    def _admits(self, kind: str, subject: str = "") -> bool:
        """Return whether to record an event. One with a `subject` is not repeated within `INCIDENT_MEMORY_S`."""
        now_s = self._clock()
        recent = self._recent[kind] = [one for one in self._recent.get(kind, ()) if now_s < one[0] + INCIDENT_MEMORY_S]
        if len(recent) >= INCIDENTS_MAX or (subject and any(subject == known for _, known in recent)):
            return False
        recent.append((now_s, subject))
        return True

    def warnings(self, claims: Iterable[OutboxClaim], *, is_busy: bool = False) -> list[Condition]:
        """Return the conditions that follow from the claims of the active domains.

        A domain that `is_busy` has answered nothing for `BUSY_MS`, so its silence says nothing about the gateway.
        """
        if is_busy:
            self._busy_until_s = self._clock() + BUSY_MS / 1000
        kinds = dict.fromkeys(kind for claim in claims for kind in self._problems(claim))
        return [Condition(Effect.WARNING, kind, _WARNINGS[kind]) for kind in kinds]

    def _problems(self, claim: OutboxClaim) -> Iterator[Kind]:
        report = claim.report
        is_silent = not self._is_polled(claim) and self._clock() > self._busy_until_s
        if is_silent and (report.waiting or claim.has_daemons or claim.polled_s is not None):
            yield Kind.NO_GATEWAY
        elif report.waiting and report.lacks_relay:
            yield Kind.NO_RELAY
        elif report.waiting and report.gateway_us > report.oldest_us + DELAY_S * 1_000_000:
            yield Kind.MAIL_DELAYED
        if report.failed:
            yield Kind.MAIL_FAILED
        has_many_items = 0 < FULL_SHARE * report.items_max < report.waiting + report.failed
        if has_many_items or report.used_bytes > FULL_SHARE * report.bytes_max:
            yield Kind.OUTBOX_FULL


def figures(claims: Iterable[OutboxClaim]) -> Outbox | None:
    """Return the key `outbox` of a server's status, given the claims of its active domains; None without one."""
    reports = (claim.report for claim in claims)
    return next(
        (Outbox(box.waiting, box.failed, box.used_bytes, box.bytes_max, box.oldest_us) for box in reports), None
    )


def printable(text: str, characters_max: int = 300) -> str:
    """Return the beginning of a domain's text, with `?` for each character that is not printable."""
    return "".join(character if character.isprintable() else "?" for character in text[:characters_max])
