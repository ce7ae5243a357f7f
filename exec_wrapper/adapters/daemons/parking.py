"""Finds the daemons that a container starts by itself, whether from a shell or a process manager.

The build lists them by their command lines. In a domain, the shim then *parks* each: it stops the program before its
main function, and records how it was started. See preload/parking.c.

The shim writes to *entry files* in the run directory. An entry has a process id and a `Launch`. A fork repeats the
launch of its *origin*, the process that has started the program, whose id is `Launch.process_id`.
"""

import logging
import os
import re
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

from exec_wrapper.adapters.container.runtime import RunningContainer
from exec_wrapper.adapters.container.server import Launch, digest_of, listeners, parse_launch, unix_listeners
from exec_wrapper.adapters.http import process_table
from exec_wrapper.adapters.shim import PARKED_MAX, Shim
from exec_wrapper.protocol.description import Description, Lasting
from exec_wrapper.protocol.image_interface import NOTES_LOGGER

LASTING_S = 3.0
"""A process that ends within this time after the server has started is no daemon."""
_CRON = re.compile(r"(^|[/ ])(crond?|dcron|fcron|supercronic|go-crond|yacron|busybox)( |$)")
IDLE_PROGRAMS = frozenset(["sleep", "tail", "cat", "tee", "s6-pause", "s6-log", "svlogd", "logger"])
SHELLS = frozenset(["sh", "bash", "dash", "ash"])
_WATCHERS = frozenset(["s6-supervise", "runsv", "supervise"])
_LOOP = re.compile(r"\b(while|until|for|sleep)\b")
# Words of a command line that are too general to name a daemon.
_UNNAMING = re.compile(r"(python|php|node|ruby|perl|java|bundle|exec|manage|artisan|run|busybox)[0-9.]*|(ba|da|a)?sh")
_SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGQUIT, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2)
_notes = logging.getLogger(NOTES_LOGGER)


def is_cron(programs: list[str]) -> bool:
    """Return whether one of these programs runs crontabs."""
    return bool(_CRON.search(" ".join(programs)))


def _entry_file(description: Description, suffix: object) -> Path:
    return Path(description.run_directory, f"launch-{suffix}")


def make_entry_file(description: Description, suffix: object) -> None:
    """Create an empty entry file. `suffix` is "all" for every launch, a parked daemon's index, or "signals"."""
    remove_entry_file(description, suffix)
    path = _entry_file(description, suffix)
    path.touch()
    path.chmod(0o622)


def park(description: Description, shim: Shim) -> list[Lasting]:
    """Keep a replaceable server's container from running its daemons, and return those. Call this before its start."""
    container = description.container
    lasting = container.lasting if container and container.runs_daemons and not description.keeps_server else []
    for suffix in (*range(len(lasting)), "signals") if lasting else ():
        make_entry_file(description, suffix)
    shim.park([(daemon.digest, daemon.mark, daemon.detaches) for daemon in lasting])
    return lasting


def remove_entry_file(description: Description, suffix: object) -> None:
    """Delete such a file. It has the environment of programs, with their secrets."""
    _entry_file(description, suffix).unlink(missing_ok=True)


def _entries(description: Description, suffix: object) -> Iterator[tuple[int, Launch]]:
    """Yield the id of each process that has written an entry, and the launch of its program."""
    with open(os.open(_entry_file(description, suffix), os.O_RDONLY | os.O_NOFOLLOW), "rb") as file:
        while head := re.fullmatch(rb"(\d{1,9}) (\d{1,7})\n", file.readline(32)):
            if launch := parse_launch(file.read(int(head[2]))):
                yield int(head[1]), launch


def parked_launch(description: Description, index: int) -> Launch | None:
    """Return how the container has last started a daemon, if it has."""
    return next((launch for _, launch in _entries(description, index)), None)


def take_signals(description: Description) -> list[tuple[int, int]]:
    """Return the new signals as (target, signal). A target is a process id in a build, and else a daemon's index."""
    with open(os.open(_entry_file(description, "signals"), os.O_RDWR | os.O_NOFOLLOW), "r+b") as file:
        sent = re.findall(rb"(\d{1,9}) (\d{1,2})\n", file.read())
        file.truncate(0)
    return [(int(target), int(number)) for target, number in sent if int(number) in _SIGNALS]


def find_lasting(
    description: Description, container: RunningContainer, tag: int, stop: Callable[[], None]
) -> list[Lasting]:
    """Return the daemons of a container that has just started, and `stop` it. Warn of those that cannot be parked."""
    found = _look(description, container, tag)
    if any(found) or container.spec.runs_daemons:  # A manager may start its programs after the server.
        time.sleep(LASTING_S)
        found = _look(description, container, tag)
    shells = {pid for pid, launch in _entries(description, "all") if _is_one_line(launch.command)}
    parents = {pid: info.parent for pid, info in process_table.inspect_all(container.process_ids()).items()}
    launches, unparkable = found
    signals = _stop_signals(description, stop)
    # A manager that starts a program through a shell signals the shell's group.
    signals = {pid: signals[up] for pid, up in parents.items() if up in shells and up in signals} | signals
    marked = [(launch, detaches, _mark(launch, [rival for rival, _ in launches])) for launch, detaches in launches]
    lasting: dict[tuple[int, str], Lasting] = {}
    # The shim takes the first that matches, so one without a mark comes last.
    for launch, detaches, mark in sorted(marked, key=lambda item: (item[0].command, not item[2], item[2] or "")):
        name = base = _name_of(launch)
        while name in [spec.name for spec in description.daemons] + [daemon.name for daemon in lasting.values()]:
            name = f"{base}-{int(name[len(base) + 1 :] or 1) + 1}"
        if mark is None:
            unparkable.append("each variant of " + base)
        stop_signal = signals.get(launch.process_id, "SIGTERM")
        daemon = Lasting(name, launch.digest, detaches, digest_of(mark or ""), stop_signal)
        lasting.setdefault((launch.digest, mark or ""), daemon)
    kept = list(lasting.values())[:PARKED_MAX]
    for name in [] if description.keeps_server else [daemon.name for daemon in kept]:
        if container.spec.runs_daemons:
            _notes.warning("note: the container starts %s, which the cell runs as a daemon, again at each exit", name)
        else:
            _notes.warning(
                "warning: the container runs %s, whose writes are undone; set daemons = true under [container]", name
            )
    for name in sorted({*unparkable, *(daemon.name for daemon in list(lasting.values())[PARKED_MAX:])}):
        _notes.warning(
            "warning: the cell cannot run %s as a daemon; if it writes, switch it off and describe it as [[daemon]]",
            name,
        )
    return kept


def _mark(launch: Launch, launches: list[Launch]) -> str | None:
    """Return a variable or a directory that distinguishes a launch from the others with its command line.

    The result is empty if no mark is needed, and None if there is none. A variable that ends in `_NAME` is preferred,
    because it is neither secret nor random. Of several equal launches, only one runs.
    """
    rivals = [other.traits for other in launches if other.digest == launch.digest and other.traits != launch.traits]
    if own := launch.traits.difference(*rivals):
        return min(own, key=lambda trait: ("_NAME=" not in trait, len(trait), trait)) if rivals else ""
    return "" if all(launch.traits < traits for traits in rivals) else None


def _stop_signals(description: Description, stop: Callable[[], None]) -> dict[int, str]:
    """Return the first signal with which the container has asked each of its processes to exit during `stop`."""
    make_entry_file(description, "signals")
    stop()
    sent = take_signals(description)
    remove_entry_file(description, "signals")
    return {pid: signal.Signals(number).name for pid, number in reversed(sent)}


def _look(
    description: Description, container: RunningContainer, tag: int
) -> tuple[list[tuple[Launch, bool]], list[str]]:
    """Return the launches of the daemons with `Lasting.detaches`, and the names of what cannot be parked."""
    infos = process_table.inspect_all(container.process_ids())
    parents = {pid: info.parent for pid, info in infos.items() if process_table.has_tag(pid, tag)}
    launches = dict(_entries(description, "all"))
    needed = _serving(parents, launches)
    serving_origins = {launches[pid].process_id for pid in needed if pid in launches}
    found: list[tuple[Launch, bool]] = []
    unparkable: list[str] = []
    # Begin at the topmost processes that serve no requests, and descend through those that only wait.
    pending = [pid for pid in parents if pid not in needed and (parents[pid] in needed or parents[pid] not in parents)]
    for pid in pending:
        launch, children = launches.get(pid), [other for other in parents if parents[other] == pid]
        if launch is None:  # A static program, such as s6-supervise.
            pending += children
            unparkable += (
                [] if children or infos[pid].name in IDLE_PROGRAMS else ["the static program " + infos[pid].name]
            )
        elif os.path.basename(launch.command[0]) in IDLE_PROGRAMS:
            continue
        elif children and _only_waits(launch):
            pending += children
        elif _is_piped(pid, parents, launches):
            unparkable.append(_name_of(launch) + " in its pipeline")
        elif launch.process_id == pid:
            found.append((launch, False))
        elif _is_shell(launch.command):
            unparkable.append("a loop in the script " + _name_of(launch))
        elif launch.process_id not in parents and launch.process_id not in serving_origins:  # It has detached.
            found.append((launch, True))
    return found, unparkable


def _is_piped(pid: int, parents: dict[int, int], launches: dict[int, Launch]) -> bool:
    """Whether it forms a pipeline with a sibling. A daemon is started without that."""

    def stream(process_id: int, number: int) -> str:
        return process_table.open_paths(process_id).get(f"/proc/{process_id}/fd/{number}", "")

    siblings = [other for other in launches if other != pid and parents.get(other) == parents[pid]]
    working = [other for other in siblings if os.path.basename(launches[other].command[0]) not in IDLE_PROGRAMS]
    ends = [(stream(pid, 1), stream(other, 0)) for other in working]
    ends += [(stream(other, 1), stream(pid, 0)) for other in siblings]
    return any(output == source and output.startswith("pipe:") for output, source in ends)


def _serving(parents: dict[int, int], launches: dict[int, Launch]) -> set[int]:
    """Return the processes that may work for requests, and their ancestors.

    These listen on a socket, are forks of one that does, or read from a pipe that such a process writes to.
    """
    paths = {pid: process_table.open_paths(pid) for pid in parents}
    sockets = unix_listeners()
    servers = {pid for owners in listeners(parents).values() for pid in owners}
    managers = {pid for pid in parents if sockets.intersection(paths[pid].values())} - servers
    origins = {launches[pid].process_id for pid in servers | managers if pid in launches}
    forks = {pid for pid in parents if pid in launches and launches[pid].process_id in origins}
    servers |= forks - _above(servers, parents)
    # supervisord may listen too, and gives each of its programs a pipe as its input.
    writers = {pid for pid in servers if pid not in launches or _name_of(launches[pid]) != "supervisord"}
    written = {path for pid in writers for link, path in paths[pid].items() if _is_end(link, path, os.O_WRONLY)}
    shared = [(pid, link, path) for pid in parents for link, path in paths[pid].items() if path in written]
    helpers = {pid for pid, link, path in shared if _is_end(link, path, os.O_RDONLY)}
    helpers |= {pid for pid in parents if parents[pid] in servers and _is_paired(paths[pid])}
    needed = servers | managers | helpers
    return needed | _above(needed, parents)


def _above(process_ids: set[int], parents: dict[int, int]) -> set[int]:
    """Return the ancestors of the processes."""
    found: set[int] = set()
    while process_ids := {parents[pid] for pid in process_ids if parents[pid] in parents} - found:
        found |= process_ids
    return found


def _is_end(link: str, path: str, mode: int) -> bool:
    """Whether a descriptor is that end of a pipe."""
    with suppress(OSError):
        return path.startswith("pipe:") and bool(os.lstat(link).st_mode & 0o200) == (mode == os.O_WRONLY)
    return False


def _is_paired(paths: dict[str, str]) -> bool:
    """Whether the standard input is a socket. Node.js gives its children sockets in place of pipes."""
    return any(link.endswith("/fd/0") and path.startswith("socket:") for link, path in paths.items())


def _is_shell(command: list[str]) -> bool:
    return os.path.basename(command[0]).lstrip("-") in SHELLS


def _is_one_line(command: list[str]) -> bool:
    """Whether this is `sh -c` with a command that neither loops nor sleeps."""
    return _is_shell(command) and command[1:2] == ["-c"] and not _LOOP.search(" ".join(command))


def _only_waits(launch: Launch) -> bool:
    """Whether a process only waits for its child. That child is the daemon, and must get the stop signal."""
    return _is_one_line(launch.command) or os.path.basename(launch.command[0]) in _WATCHERS


def _name_of(launch: Launch) -> str:
    """Return the first word that says more than the language. It is never an option's value, which may be a secret."""
    words = [os.path.splitext(os.path.basename(word))[0] for word in launch.command]
    name = words[0]
    for earlier, word, whole in zip(["", *launch.command], words, launch.command, strict=False):
        is_plain = re.fullmatch(r"[\w./:-]+", whole) and not whole.startswith("-")
        is_option_value = earlier.startswith("-") and earlier != "-m" and "/" not in whole
        if is_plain and not is_option_value and not _UNNAMING.fullmatch(word):
            name = word
            break
    return re.sub(r"[^a-z0-9]+", "-", name.lower()).strip("-")[:40] or "daemon"
