"""Turns the domains' notices about their record stores into a warning, an alarm and figures.

As in `outbox_watch`, a notice is only a domain's claim. It never degrades the health, and its events are limited.
"""

from collections.abc import Callable
from typing import Final

from exec_wrapper.protocol.wire import StoreReport
from replica_manager.protocol.health import Condition, Effect, Kind

FILLING_PERCENT: Final = 80
REPEAT_S: Final = 3600.0
"""The least time between two equal alarms for one quota."""
ALARMS_MAX: Final = 16
"""Within `REPEAT_S`."""
_HINT: Final = "delete data, or raise the quota with `spare service quota`"
_WARNINGS: Final = {
    Kind.STORE_FILLING: f"the store has used at least {FILLING_PERCENT} % of its quota; {_HINT}",
    Kind.STORE_FULL: f"the store is full, and refuses writes; {_HINT}",
}


class StoreWatch:
    """The record store on one server."""

    def __init__(self, record: Callable[..., None], clock: Callable[[], float]) -> None:
        """`record` records an event, and `clock` returns monotonic time in seconds."""
        self._record, self._clock = record, clock
        self._raised_s: dict[tuple[Kind, int], float] = {}
        self._refused_at_bytes: int | None = None
        """The free bytes at a refusal. A domain knows only of its own refusals, so its successor reports none."""

    def on_report(self, domain: str, report: StoreReport, former: StoreReport | None) -> None:
        """Raise an alarm if the report calls for one. `former` is the previous report of the same domain."""
        if report.has_refused:
            self._refused_at_bytes = report.quota_bytes - report.used_bytes
        elif former is not None and (
            former.has_refused or (self._is_refusing(former) and not self._is_refusing(report))
        ):
            self._refused_at_bytes = None  # Room alone proves nothing: the domain may be new, or lag behind.
        if (kind := self._problem(report)) is None:
            return
        now_s, (used_bytes, quota_bytes, _) = self._clock(), report
        self._raised_s = {key: at_s for key, at_s in self._raised_s.items() if now_s < at_s + REPEAT_S}
        if (kind, quota_bytes) not in self._raised_s and len(self._raised_s) < ALARMS_MAX:
            self._raised_s[kind, quota_bytes] = now_s
            if kind is Kind.STORE_FULL:
                self._record("store_full", domain=domain, used_bytes=used_bytes, quota_bytes=quota_bytes)
            else:
                self._record("store_filling", domain=domain, used_bytes=used_bytes, quota_bytes=quota_bytes)

    def warnings(self, report: StoreReport | None) -> list[Condition]:
        """Return the conditions that follow from the report of an active domain."""
        kind = None if report is None else self._problem(report)
        return [] if kind is None else [Condition(Effect.WARNING, kind, _WARNINGS[kind])]

    def _is_refusing(self, report: StoreReport) -> bool:
        return self._refused_at_bytes is not None and report.is_still_full(self._refused_at_bytes)

    def _problem(self, report: StoreReport) -> Kind | None:
        if report.has_refused or self._is_refusing(report) or report.used_bytes >= report.quota_bytes:
            return Kind.STORE_FULL
        return Kind.STORE_FILLING if 100 * report.used_bytes >= FILLING_PERCENT * report.quota_bytes else None
