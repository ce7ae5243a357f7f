"""Tells which alarm of the catalog an event raises, and limits the rate of alarms. No I/O."""

from typing import Any

from replica_manager.records.events.catalog import KINDS, Alarm, Data

ALARM_KINDS = frozenset(alarm.name or name for name, kind in KINDS.items() for alarm in kind.alarms)


def as_replayed(event: str, data: dict[str, Any]) -> dict[str, Any]:
    """Return the data for an event from a log entry that was reported before. Other kinds keep their alarms."""
    return {**data, "replayed": True} if event in KINDS and KINDS[event].is_replayed else data


def is_quiet(data: Data) -> bool:
    """Return whether an event raises no alarm and is no warning, because it is planned or was reported before."""
    return "planned" in data or "replayed" in data


def raised_by(event: str, data: Data) -> Alarm | None:
    """Return the alarm that an event raises, or `None`."""
    if is_quiet(data) or event not in KINDS:
        return None
    return next((alarm for alarm in KINDS[event].alarms if alarm.when(data)), None)


def alarm_of(event: str, data: Data) -> str | None:
    """Return the name of the alarm that an event raises, or `None`."""
    alarm = raised_by(event, data)
    return None if alarm is None else alarm.name or event


class AlarmRate:
    """Limits each kind of alarm to one per interval. The caller supplies the time."""

    def __init__(self, interval_ms: int) -> None:
        """`interval_ms` is the minimum time between two alarms of the same kind."""
        self._interval_ms = interval_ms
        self._delivered_ms: dict[str, int] = {}
        self._suppressed: dict[str, int] = {}

    def admit(self, kind: str, now_ms: int) -> int | None:
        """Return `None` if this alarm is suppressed; otherwise the number suppressed since the last delivery."""
        delivered_ms = self._delivered_ms.get(kind)
        if delivered_ms is not None and now_ms - delivered_ms < self._interval_ms:
            self._suppressed[kind] = self._suppressed.get(kind, 0) + 1
            return None
        return self.tell(kind, now_ms)

    def tell(self, kind: str, now_ms: int) -> int:
        """Record a delivery regardless of the interval, and return the number of alarms suppressed before it."""
        self._delivered_ms[kind] = now_ms
        return self._suppressed.pop(kind, 0)

    def wait_ms(self, kind: str, now_ms: int) -> int:
        """Return the time until an alarm of `kind` is admitted again."""
        return max(0, self._delivered_ms.get(kind, now_ms - self._interval_ms) + self._interval_ms - now_ms)
