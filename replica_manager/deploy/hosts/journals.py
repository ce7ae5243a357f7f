"""Reads the journals of a cell's hosts with `journalctl` over SSH, and merges them by time.

A host may be down, slow or lying. Each has its own thread and bounded queue, so none can hold up or crowd out another.
`journalctl` applies the filters only to save work; they are applied again to whatever a host sends.
"""

import contextlib
import os
import queue
import re
import signal
import subprocess
import threading
import time
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from operator import attrgetter
from pathlib import Path
from typing import Any, Final, NamedTuple

import msgspec

from replica_manager.admin.connections import is_local
from replica_manager.admin.events.reader import UNTRUSTED_LIMIT_S, newest_of
from replica_manager.admin.fault_model import fault_model
from replica_manager.admin.logs.entries import LogEntry, LogQuery, line_text
from replica_manager.admin.logs.journal import FIELDS, PRIORITIES, HostUnits, Writer, entry_of
from replica_manager.config.schema import Config
from replica_manager.deploy.errors import DeployError
from replica_manager.deploy.hosts.cell_file import Host, sections, sections_on
from replica_manager.deploy.hosts.names import HostNames
from replica_manager.deploy.hosts.safety import ssh_hint

RECONNECT_S = 2.0
TICK_S = 0.25
QUEUE_ENTRIES_MAX: Final = 1000
"""Also the most that one host contributes per tick."""
HOLD_S = 0.5
"""A new entry waits this long for earlier ones from other hosts."""
RECORD_BYTES_MAX: Final = 256 * 1024
PAST_CHARACTERS_MAX = 64 * 1024 * 1024
"""The most text that is kept from one host before any is shown."""
FORWARDING_S_MAX: Final = 60
"""The journal may have received an entry this long after the entry's own time."""

SCRIPT: Final = (
    'run="sudo -n"; for group in $(id -Gn); do case $group in root|adm|systemd-journal) run=;; esac; done; '
    "$run journalctl --version > /dev/null && echo connected && exec xargs -0 $run journalctl"
)
"""The only text that a shell receives. The arguments of `journalctl` follow on standard input."""
_SSH_OPTIONS = (
    "BatchMode=yes",
    "ControlMaster=no",
    "ConnectTimeout=10",
    "ServerAliveInterval=5",
    "ServerAliveCountMax=3",
)
_FRONT_TEMPLATES = re.compile(r"gateway|proxy|front|haproxy|keepalived|acme|certificate")
_CURSOR = re.compile(r"[\w=;]{1,500}", re.ASCII)

OnHost = Callable[[str, str], None]
"""Receives a host's name, and why its journal cannot be read. The reason is empty when it can be read again."""


class Journal(NamedTuple):
    """The journal of one host."""

    units: HostUnits
    command: Sequence[str]
    """Runs `SCRIPT` on the host."""


def journals_of(config: Config, ssh_user: str = "", ssh_config: Path | None = None) -> list[Journal]:
    """Return the journals of the hosts of members, gateways and the front.

    Raises:
        DeployError: the cell file has an invalid SSH destination.
    """
    names, is_trusted = HostNames.of(config), not fault_model(config.cell).liars_max
    fronts = {host.name: host for host in map(Host.parse, (*config.gateway.hosts, *config.front.hosts))}
    followers = {host.name: host for host in map(Host.parse, filter(None, [config.standby.follower_host]))}
    destinations = followers | fronts | {section.host: Host.of(section) for section in sections(config).values()}
    shared = {unit: _writer_of(unit) for unit in names.units if unit.endswith(".service")}
    journals = []
    for name, host in destinations.items():
        members = sections_on(config, name)
        # The host of a server that may lie must not be able to add lines to the access log.
        may_log_access = is_trusted or name in fronts
        writers = {unit: writer for unit, writer in shared.items() if may_log_access or writer.source != "front"}
        writers |= {names.member_unit(member): Writer("process", str(member), str(member)) for member in members}
        command = ["sh", "-c", SCRIPT]
        if not any(is_local(config, member) for member in members):
            user = ssh_user or host.user
            options = [*(f"-o{option}" for option in _SSH_OPTIONS), *(["-l", user] if user else ())]
            options += ["-F", str(ssh_config)] if ssh_config else []
            command = ["ssh", "-aTx", *options, "--", host.name, f"sh -c '{SCRIPT}'"]
        journals.append(Journal(HostUnits(name, writers, names.unit("logs"), set(map(str, members))), command))
    return journals


def _writer_of(unit: str) -> Writer:
    template = re.split(r"[@.]", unit.removeprefix("spare-"))[0]
    return Writer("front" if _FRONT_TEMPLATES.search(template) else "process", template)


def selection(units: HostUnits, query: LogQuery) -> list[str]:
    """Return the `journalctl` arguments for the entries of `query`; empty if the host has no unit that matches."""
    sources = query.sources or {"service", "event", "process", "front"}
    sources = {"front" if source == "access" else source for source in sources}
    chosen = [
        unit
        for unit, writer in units.writers.items()
        if writer.source in sources and not query.domains and (not query.members or writer.member in query.members)
    ]
    arguments = [f"--unit={unit}" for unit in chosen]
    forwarded = sorted(sources & {"service", "event"})
    if forwarded and any(not query.members or member in query.members for member in units.members):
        arguments.append(f"--unit={units.forwarder}")
        arguments += [] if chosen else [f"SPARE_SOURCE={source}" for source in forwarded]
        arguments += [f"SPARE_DOMAIN={domain}" for domain in sorted(query.domains)]
    if not arguments:
        return []
    if query.text and query.text.isascii() and query.text.isprintable():
        arguments += [f"--grep={re.escape(query.text)}", "--case-sensitive=no"]
    output = ["--quiet", "--all", "--output=json", f"--output-fields={','.join(FIELDS)}"]
    return [*output, f"--priority={PRIORITIES[query.level]}", *arguments]


class _Reader(threading.Thread):
    """Reads the newest entries of one host, and then, if asked to, each new one."""

    def __init__(self, journal: Journal, query: LogQuery, limit_s: float | None, *, is_following: bool) -> None:
        super().__init__(daemon=True)
        self.host, self._journal, self._query = journal.units.host, journal, query
        self._limit_s, self._is_following = limit_s, is_following
        self._selection = selection(journal.units, query)
        self._since = [f"--since=@{query.since_us // 1_000_000}"] if query.since_us > 0 else []
        self._cursor = ""
        """Of the newest record that has been read."""
        self._process: subprocess.Popen[bytes] | None = None
        self._stopped = threading.Event()
        self.has_past = threading.Event()
        self.past: list[LogEntry] = []
        """The result of the first attempt, oldest first. It is complete when `has_past` is set."""
        self.arrived: queue.Queue[LogEntry] = queue.Queue(QUEUE_ENTRIES_MAX)
        self.failure = ""
        """Why the journal cannot be read now."""

    def run(self) -> None:
        try:
            self.past = self._read_past()
        finally:
            self.has_past.set()
        lacks_past = bool(self.failure) and not self._cursor
        while self._is_following and not self._stopped.wait(RECONNECT_S if self.failure else 0):
            for entry in self._read_past() if lacks_past else self._read_new():
                while not self._stopped.is_set():
                    with contextlib.suppress(queue.Full):
                        self.arrived.put(entry, timeout=TICK_S)
                        break
            lacks_past = lacks_past and bool(self.failure) and not self._cursor

    def stop(self) -> None:
        self._stopped.set()
        self._kill()

    def _kill(self) -> None:
        """End the command with its children, which would keep its output open."""
        if self._process is not None and self._process.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(self._process.pid, signal.SIGKILL)

    def _give_up(self) -> None:
        self.failure = f"it has not sent all entries within {self._limit_s:g} s"
        self._kill()

    def _read_past(self) -> list[LogEntry]:
        """Return the newest existing entries, oldest first. Set `_cursor` to the newest record."""
        until_us, entries, characters = self._query.until_us, [], 0
        until = [] if until_us is None else [f"--until=@{max(0, until_us) // 1_000_000 + FORWARDING_S_MAX}"]
        timer = threading.Timer(self._limit_s or threading.TIMEOUT_MAX, self._give_up)
        timer.daemon = True
        timer.start()
        with contextlib.closing(self._records(["--reverse", *self._since, *until])) as records:
            for cursor, entry in records:
                self._cursor = self._cursor or cursor
                if entry:
                    entries.append(entry)
                    characters += len(entry.text)
                if characters > PAST_CHARACTERS_MAX:
                    self.failure = "it has sent too much text, so its older lines are left out"
                if self.failure or len(entries) == self._query.limit:
                    break
        timer.cancel()
        return entries[::-1]

    def _read_new(self) -> Iterator[LogEntry]:
        # If a power cut has lost the cursor's record, `--after-cursor` would skip the next one instead.
        former = self._cursor
        start = [f"--cursor={former}"] if former else self._since
        for cursor, entry in self._records(["--follow", "--no-tail", *start]):
            self._cursor = cursor
            if entry and cursor != former:
                yield entry
        self.failure = self.failure or "the connection has ended"

    def _records(self, arguments: Sequence[str]) -> Generator[tuple[str, LogEntry | None]]:
        """Run `journalctl`. Yield each record's cursor, with its entry if that is wanted. Update `failure`."""
        streams: Any = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        try:
            self._process = process = subprocess.Popen(self._journal.command, start_new_session=True, **streams)
        except OSError as error:
            self.failure = f"{self._journal.command[0]} cannot be started: {error.strerror}"
            return
        assert process.stdin is not None
        assert process.stdout is not None
        complaint, is_connected = b"", False
        with process:
            try:
                with contextlib.suppress(BrokenPipeError), process.stdin:
                    process.stdin.write("\0".join([*self._selection, *arguments]).encode())
                while not self._stopped.is_set() and (line := process.stdout.readline(RECORD_BYTES_MAX)):
                    if line == b"connected\n" and not is_connected:
                        self.failure, complaint, is_connected = "", b"", True
                    elif record := _record_of(line):
                        entry = entry_of(record, self._journal.units)
                        yield record["__CURSOR"], entry if entry and self._query.matches(entry) else None
                    else:
                        complaint = line.strip() or complaint
                # Without a match for `--grep`, `journalctl` fails silently, and `xargs` then exits with 123.
                if not self._stopped.is_set() and process.wait() and (complaint or process.returncode != 123):
                    self.failure = self.failure or line_text(complaint)[:300] or "the connection has ended"
            finally:
                self._kill()


def _record_of(line: bytes) -> Mapping[str, Any] | None:
    try:
        record = msgspec.json.decode(line, type=dict[str, Any])
    except ValueError, msgspec.DecodeError, RecursionError:
        return None
    return record if isinstance(cursor := record.get("__CURSOR"), str) and _CURSOR.fullmatch(cursor) else None


def read_journals(
    config: Config, journals: Sequence[Journal], query: LogQuery, on_host: OnHost, *, is_following: bool = False
) -> Generator[LogEntry]:
    """Yield the newest entries of all hosts, oldest first; with `is_following`, then each new one.

    Raises:
        DeployError: no host can be read, and `is_following` is not set.
    """
    limit_s = UNTRUSTED_LIMIT_S if fault_model(config.cell).liars_max else None
    asked = [journal for journal in journals if selection(journal.units, query)]
    readers = [_Reader(journal, query, limit_s, is_following=is_following) for journal in asked]
    try:
        for reader in readers:
            reader.start()
        for reader in readers:
            reader.has_past.wait()
        failures = {reader.host: reader.failure for reader in readers}
        past = sorted((entry for reader in readers for entry in reader.past), key=attrgetter("at_us"))
        if readers and all(failures.values()) and not past and not is_following:
            causes = "\n".join(f"the journal of {host} cannot be read: {why}" for host, why in failures.items())
            raise DeployError(causes, "\n".join(dict.fromkeys(map(journal_hint, failures.values()))))
        yield from newest_of(config, past, query.limit, attrgetter("host"))
        for host in filter(failures.get, failures):
            on_host(host, failures[host])
        if is_following:
            yield from _merged(readers, failures, on_host)
    finally:
        for reader in readers:
            reader.stop()


def _merged(readers: Sequence[_Reader], failures: dict[str, str], on_host: OnHost) -> Iterator[LogEntry]:
    """Yield the new entries of all hosts in order of time, after holding them back for up to about `HOLD_S`."""
    held: list[tuple[float, LogEntry]] = []
    while True:
        time.sleep(TICK_S)
        now_s = time.monotonic()
        for reader in readers:
            held += [(now_s, reader.arrived.get_nowait()) for _ in range(reader.arrived.qsize())]
            if bool(failure := reader.failure) != bool(failures[reader.host]):
                failures[reader.host] = failure
                on_host(reader.host, failure)
        due_us = max((entry.at_us for since_s, entry in held if now_s - since_s >= HOLD_S), default=-1)
        yield from sorted((entry for _, entry in held if entry.at_us <= due_us), key=attrgetter("at_us"))
        held = [(since_s, entry) for since_s, entry in held if entry.at_us > due_us]


def journal_hint(failure: str) -> str:
    """Return the next step for a host whose journal cannot be read."""
    if "sudo" in failure:
        return "add the user to the group systemd-journal there, or name another one with --ssh-user"
    return ssh_hint(failure, is_replaceable=False)
