"""What a server knows about host recovery. It raises the alarm for a schedule that has died, which can raise none."""

import asyncio
import time
from collections.abc import Callable

import msgspec

from agreement.identifiers import MemberId
from replica_manager.config.key_files import limit_keys
from replica_manager.config.paths import CellPaths
from replica_manager.config.schema import Config
from replica_manager.protocol.control_errors import RequestRefused
from replica_manager.protocol.control_methods import Control, Handler
from replica_manager.protocol.health import WINDOW_OVERDUE_FACTOR, span_text
from replica_manager.protocol.status import Status
from replica_manager.system.durable_files import replace_file


class _Note(msgspec.Struct, frozen=True):
    since_s: float
    """The Unix time since which some host has not been reinstalled."""
    is_window: bool = False
    """Whether every host was reinstalled after that time."""
    places: frozenset[tuple[str, str]] = frozenset()
    """The host and the address of each server at the time of the report, which says nothing about any other."""


class HostWatch:
    """Keeps the workstation's last report. Until the first one, it counts from its own first start."""

    def __init__(
        self,
        config: Config,
        server: int,
        record: Callable[..., object],
        on_away: Callable[[MemberId], None],
        clock_s: Callable[[], float] = time.time,
    ) -> None:
        """`on_away` gets another server whose absence is planned. Raises `OSError` if the file cannot be written."""
        paths = CellPaths.of(config)
        self._file, self._keys, self._server = paths.window_note(server), paths.keys, server
        self._record, self._on_away, self._clock_s = record, on_away, clock_s
        self._told_s: float | None = None
        self.configure(config)
        try:
            self._note = msgspec.json.decode(self._file.read_bytes(), type=_Note)
        except FileNotFoundError, ValueError, msgspec.DecodeError:  # The next turn replaces a damaged file too.
            self._note = _Note(clock_s())
            replace_file(self._file, msgspec.json.encode(self._note))

    def configure(self, config: Config) -> None:
        """Apply a reloaded cell file."""
        self._interval_s = config.recovery.host_interval_s
        self._places = frozenset((server.host, server.private_address) for server in config.server)

    def handlers(self) -> dict[str, Handler]:
        """Return the control method."""
        return Control.note_host_recovery.served_by(self.note)

    async def note(
        self, *, exposure_s: float, is_window: bool, key_limits: dict[str, int], away: int | None = None
    ) -> None:
        """See `Control.note_host_recovery`."""
        if away is not None and away != self._server:
            self._on_away(MemberId.server(away))
        since_s = self._clock_s() - exposure_s
        # The workstation's record may be younger than the hosts. Only a complete round shows that all are newer.
        self._note = _Note(since_s if is_window else min(since_s, self._note.since_s), is_window, self._places)
        try:
            await asyncio.to_thread(limit_keys, self._keys, key_limits)
            await asyncio.to_thread(replace_file, self._file, msgspec.json.encode(self._note))
        except OSError as error:
            raise RequestRefused("failed", f"{error.filename} cannot be written: {error.strerror}") from error

    @property
    def _age_s(self) -> float:
        return round(max(0.0, self._clock_s() - self._note.since_s), 1)

    @property
    def _is_overdue(self) -> bool:
        return 0 < WINDOW_OVERDUE_FACTOR * self._interval_s < self._age_s

    def look(self) -> None:
        """Raise the alarm when it is due, and again after each further interval. Call this every second."""
        if not self._is_overdue:
            self._told_s = None
        elif self._told_s is None or abs(self._clock_s() - self._told_s) >= self._interval_s:
            self._told_s, age = self._clock_s(), span_text(round(self._age_s) * 1_000_000)
            text = f"a host has not been reinstalled for {age}; check `spare recover --hosts --schedule`"
            self._record("host_recovery_overdue", age_s=self._age_s, text=text)

    def report(self) -> Status:
        """Return the keys of the status."""
        note = self._note
        is_known = note.is_window and self._places <= note.places and note.since_s <= self._clock_s()
        window_s = self._age_s if is_known else None
        return Status.of(host_interval_s=self._interval_s, window_s=window_s, is_window_overdue=self._is_overdue)
