"""The operator's view of upkeep: the ages of the last scrub, recovery and rebuilds, and a check of all disks."""

import contextlib
import math
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, NamedTuple

from msgspec.structs import asdict

from replica_manager.admin.cell_view import CellView, look
from replica_manager.admin.members import ask_all
from replica_manager.config.schema import Config
from replica_manager.protocol.control_errors import ControlError
from replica_manager.protocol.control_methods import Control
from replica_manager.protocol.health import span_text
from replica_manager.protocol.status import CleanDisk, Status
lazy from exec_wrapper.protocol.wire import SCRUB_DAMAGED, SCRUB_FAILED
lazy from replica_manager.admin.host_recovery import window_of

if TYPE_CHECKING:
    from replica_manager.admin.host_recovery import Window

OVERDUE_FACTOR, OVERDUE_MARGIN_S = 2, 3600
"""The same delay as in the alerts. The interval counts from the end of a scrub or recovery, which can take hours."""
TEXT_LENGTH_MAX = 500
NOTE_S = 10.0


class Age(NamedTuple):
    """How long ago a periodic task was last completed on every server that answers."""

    interval_s: int
    """0 if it is not scheduled."""
    age_s: float | None
    """None if a server has never completed it."""
    is_overdue: bool

    @property
    def text(self) -> str:
        """The age, for `spare status`."""
        ago = "never" if self.age_s is None else f"{_span(self.age_s)} ago"
        return ago + ", overdue" * self.is_overdue + ", not scheduled" * (not self.interval_s)


def _span(span_s: float) -> str:
    return span_text(round(span_s) * 1_000_000)


def _clean_disk_text(disk: CleanDisk) -> str:
    if disk.age_s is None:
        return "missing" + ", being built" * disk.is_rebuilding
    due = f"due in {_span(disk.due_in_s)}" if disk.due_in_s else "due"
    remarks = ["overdue"] * disk.is_overdue + ["being rebuilt"] * disk.is_rebuilding
    return ", ".join((f"{_span(disk.age_s)} old", *(remarks or [f"rebuild {due}"])))


class Upkeep(NamedTuple):
    """The last scrub and the last recovery of a cell, and its clean disks."""

    scrub: Age
    recovery: Age
    not_covered: list[str]
    """What the servers' last scrubs have left out."""
    clean_disks: Mapping[int, Sequence[CleanDisk]]
    """By server. One that needs none is not listed."""
    window: Window | None = None
    """None without host recovery."""

    @property
    def lines(self) -> list[str]:
        """The lines for `spare status`."""
        ages = f"last scrub: {self.scrub.text}  last recovery: {self.recovery.text}"
        return [
            ages,
            *(
                f"clean disk {disk.directory} of s{server}: {_clean_disk_text(disk)}"
                for server, disks in self.clean_disks.items()
                for disk in disks
            ),
            *([self.window.text] if self.window else []),
            *(f"not scrubbed: {text}" for text in self.not_covered),
        ]

    @property
    def document(self) -> dict[str, object]:
        """The same as JSON."""
        ages = {"scrub": self.scrub._asdict(), "recovery": self.recovery._asdict()}
        clean = [{"server": server, **asdict(disk)} for server, disks in self.clean_disks.items() for disk in disks]
        optional = {"window": self.window and self.window._asdict(), "clean_disks": clean}
        return {**ages, "not_covered": self.not_covered, **{key: value for key, value in optional.items() if value}}


def upkeep_of(view: CellView, now_s: float) -> Upkeep:
    """Return the ages at the Unix time `now_s`. The oldest claim counts, so a liar cannot hide an overdue task."""
    answers, rules = list(view.answers.values()), view.config.recovery

    def age(times_s: list[float | None], interval_s: int) -> Age:
        since_s = (time_s or answer.scheduled_since_s or now_s for time_s, answer in zip(times_s, answers, strict=True))
        age_s = round(max(0.0, now_s - min(since_s, default=now_s)), 1)
        is_overdue = bool(interval_s) and age_s > OVERDUE_FACTOR * interval_s + OVERDUE_MARGIN_S
        return Age(interval_s, age_s if answers and all(times_s) else None, is_overdue)

    def interval(claims_s: list[int], written_s: int) -> int:
        """Trust the servers: the file may have an edit that they lack, and a default depends on the local catalog."""
        if len(claims_s) <= 2 * view.liars_max:
            return written_s
        # The most frequent schedules may all be lies, so skip as many as there can be liars.
        return sorted(claims_s, key=lambda claim_s: claim_s or math.inf)[view.liars_max]

    scheduling = [answer for answer in answers if answer.scheduled_since_s]
    scrub_interval_s = interval([answer.scrub_interval_s for answer in scheduling], rules.scrub_interval_s)
    recovery_interval_s = interval([answer.recovery_interval_s for answer in scheduling], rules.interval_s)
    scrub = age([answer.last_scrub_s for answer in answers], scrub_interval_s)
    recovery = age([answer.last_recovery_s for answer in answers], recovery_interval_s)
    clean_disks = {server: answer.clean_disks for server, answer in sorted(view.answers.items()) if answer.clean_disks}
    upkeep = Upkeep(scrub, recovery, sorted({answer.scrub_not_covered for answer in answers} - {""}), clean_disks)
    if not rules.host_command:
        return upkeep
    return upkeep._replace(window=window_of(view, now_s))


class DiskChecks(NamedTuple):
    """The problems that a check of all disks has found, each with the reason."""

    damaged: dict[str, str]
    unchecked: dict[str, str]
    """The domains, or whole servers, whose check has failed."""


def check_disks(config: Config, timeout_s: float) -> DiskChecks:
    """Have all servers check their domains' disks at full speed."""
    view = look(config)
    servers = [server for server, answer in view.answers.items() if answer.scheduled_since_s]
    checks, errors = ask_all(config, Control.check_disks(), servers, timeout_s=timeout_s)
    results = [(f"s{server}", (SCRUB_FAILED, str(error))) for server, error in {**view.silent, **errors}.items()]
    for server, disks in checks.items():  # A server speaks only for its own domains.
        results += [disk for disk in disks.items() if disk[0].startswith(f"s{server}.")]
    results.sort()
    return DiskChecks(
        {name: text[:TEXT_LENGTH_MAX] for name, (state, text) in results if state == SCRUB_DAMAGED},
        {name: text[:TEXT_LENGTH_MAX] for name, (state, text) in results if state == SCRUB_FAILED},
    )


@contextlib.contextmanager
def reporting_waits(
    ask: Callable[[], Mapping[int, Status]], report: Callable[[str], None], poll_s: float = 3.0
) -> Iterator[None]:
    """During the block, report what a checkpoint has to wait for. `ask` returns the status of each server."""
    has_ended = threading.Event()

    def watch() -> None:
        former = ""
        while not has_ended.wait(poll_s):
            with contextlib.suppress(ControlError):  # The checkpoint itself reports that.
                line = _obstacle(ask())
                if line != former and not has_ended.is_set():
                    report(line or "comparing the states")
                former = line

    threading.Thread(target=watch, daemon=True).start()
    try:
        yield
    finally:
        has_ended.set()


def _obstacle(answers: Mapping[int, Status]) -> str:
    kinds = [answer.snapshot_for for answer in answers.values()]
    kind = next((work for work in ("repair", "recovery", "export") if work in kinds), "")
    return kind and f"waiting for the current {kind} to take its snapshot; `spare status` shows the progress"


def note_checkpoint(config: Config) -> None:
    """Tell the servers that all states were equal after `check_disks`, which makes the two a scrub."""
    # A server that is down keeps its former age, which `spare status` then shows.
    ask_all(config, Control.note_checkpoint(), timeout_s=NOTE_S)
