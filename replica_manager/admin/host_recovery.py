"""The workstation's record of host recovery, and the window of vulnerability that follows from it (K11).

A *turn* renews the host of one server. The record has the last finished turn of each host, and the turn in progress.
"""

import os
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Literal, NamedTuple

import msgspec

from replica_manager.admin.cell_view import CellView
from replica_manager.config.paths import key_directory
from replica_manager.config.schema import Config
from replica_manager.protocol.control_errors import ControlError
from replica_manager.protocol.health import WINDOW_OVERDUE_FACTOR, span_text
from replica_manager.system.durable_files import replace_file

RECORD = "host-recovery.json"
Step = Literal["lock_out", "reinstall", "install", "copy_key", "start", "confirm", "clean_up"]


class Turn(msgspec.Struct, frozen=True):
    """The turn in progress."""

    server: int
    host: str
    began_s: float
    key: bytes
    """The public half of the server's next signing key."""
    step: Step = "lock_out"
    """The first step that is not known to be finished."""
    has_failed: bool = False
    """Whether a step has ended with an error. One that was only interrupted has not."""
    has_differed: bool = False
    """Whether the server had another state than the others."""
    is_rebooted: bool = False
    """Whether the marker file, or the trust in a former SSH key of the host, has survived `host_command`."""


class Renewal(msgspec.Struct, frozen=True):
    """What is known about one host."""

    exposed_s: float
    """When the last turn that reinstalled it began; without such a turn, when it was first recorded."""
    began_s: float = 0
    """When its last finished turn began; 0 if it has had none."""
    is_rebooted: bool = False
    has_differed: bool = False


class Record(msgspec.Struct, frozen=True):
    """The file `RECORD` in the key directory. All times are Unix times on the workstation's clock."""

    renewals: dict[str, Renewal] = {}
    """By the `host` key of the cell file."""
    turn: Turn | None = None

    def of(self, host: str, now_s: float) -> Renewal:
        """Return what is known about a host."""
        return self.renewals.get(host, Renewal(now_s))

    def until(self, now_s: float) -> Record:
        """Forget the turns that seem to begin later. The clock was set back since, so their age is unknown."""
        later = {host: one for host, one in self.renewals.items() if max(one.began_s, one.exposed_s) > now_s}
        forgotten = {host: Renewal(min(one.exposed_s, now_s)) for host, one in later.items()}
        return Record(self.renewals | forgotten, self.turn)

    def due_s(self, hosts: Mapping[int, str], interval_s: int, now_s: float) -> float:
        """Return when the next turn is due. Turns are spread evenly, unless a host's interval would be exceeded."""
        began = [time_s for host in hosts.values() if (time_s := self.of(host, now_s).began_s)]
        if self.turn or not began or max(began) > now_s:  # A clock that was set back must not pause the turns.
            return now_s
        return min(max(began) + interval_s / len(hosts), min(began) + interval_s)


class Window(NamedTuple):
    """The time within which at most `f` hosts may be taken over."""

    interval_s: int
    """0 if host recovery is not scheduled."""
    age_s: float | None
    """None if no window can be claimed."""
    is_overdue: bool
    reason: str

    @property
    def text(self) -> str:
        """The line for `spare status`."""
        length = "unknown" if self.age_s is None else span_text(round(self.age_s) * 1_000_000)
        return f"window of vulnerability: {length}{', overdue' * self.is_overdue} ({self.reason})"


def hosts_of(config: Config) -> dict[int, str]:
    """Return the host of each server."""
    return {server.id: server.host for server in config.server}


def read_record(directory: Path) -> Record:
    """Return the record in a key directory; an empty one if there is none. Raises `ControlError`."""
    try:
        return msgspec.json.decode((directory / RECORD).read_bytes(), type=Record)
    except FileNotFoundError:
        return Record()
    except (OSError, ValueError, msgspec.DecodeError) as error:
        hint = "if it is damaged, delete it; every host then counts as never renewed"
        raise ControlError(f"{directory / RECORD} cannot be read: {error}", hint) from error


def write_record(directory: Path, record: Record) -> None:
    """Store the record durably. Raises `OSError`."""
    replace_file(directory / RECORD, msgspec.json.encode(record))


def exposure_s(record: Record, hosts: Mapping[int, str], now_s: float) -> float:
    """Return the longest time for which a host has not been reinstalled, as far as the record goes back."""
    return round(max(0.0, *(now_s - record.of(host, now_s).exposed_s for host in hosts.values())), 1)


def recorded_window(record: Record, hosts: Mapping[int, str], interval_s: int, now_s: float) -> Window:
    """Return the time since the oldest finished turn began, if every host's last turn has reinstalled it."""
    renewals = {f"s{server}": record.of(host, now_s) for server, host in hosts.items()}
    age_s = exposure_s(record, hosts, now_s)
    is_overdue = 0 < WINDOW_OVERDUE_FACTOR * interval_s < age_s
    if rebooted := [name for name, renewal in renewals.items() if renewal.is_rebooted]:
        return Window(interval_s, None, is_overdue, f"{', '.join(rebooted)}: rebooted, not reinstalled")
    if missing := [name for name, renewal in renewals.items() if not renewal.began_s]:
        return Window(interval_s, None, is_overdue, f"{', '.join(missing)}: not renewed yet")
    if any(renewal.began_s > now_s for renewal in renewals.values()):
        return Window(interval_s, None, is_overdue, "this machine's clock is behind the last turn")
    oldest = min(renewals, key=lambda name: renewals[name].began_s)
    return Window(interval_s, age_s, is_overdue, f"{oldest} was renewed longest ago")


def window_of(view: CellView, now_s: float) -> Window:
    """Return the window by this machine's record. Without one, `f + 1` servers must name one; the longest counts."""
    config, directory, interval_s = view.config, key_directory(view.config), view.config.recovery.host_interval_s
    is_overdue = any(answer.is_window_overdue for answer in view.answers.values())
    if os.access(directory / RECORD, os.R_OK):
        with suppress(ControlError):  # The servers still know it, and the next turn reports the damage.
            window = recorded_window(record := read_record(directory), hosts_of(config), interval_s, now_s)
            if window.age_s is None and is_overdue:  # The servers have counted since before the record began.
                window = window._replace(is_overdue=True)
            if record.turn and record.turn.has_failed:
                advice = f"the turn of s{record.turn.server} has failed; repeat it with `spare recover --hosts`"
                return window._replace(reason=f"{window.reason}; {advice}")
            return window
    claims = [answer.window_s for answer in view.answers.values() if answer.window_s is not None]
    if len(claims) <= view.liars_max:
        return Window(interval_s, None, is_overdue, "the servers know of no complete round of reinstallations")
    return Window(interval_s, max(claims), is_overdue, "according to the servers")
