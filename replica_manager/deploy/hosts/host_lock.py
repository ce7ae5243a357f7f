"""Keeps two commands from changing a cell's hosts at once, also if they run on different workstations.

Each member's host has one lock per slot. An SSH session holds it until its standard input closes, so the lock ends with
the command, however that ends. If the workstation vanishes, the session's output goes unacknowledged, and TCP ends it.

A host that cannot be reached is passed over: the command itself decides whether it can do without that host.
"""

import contextlib
import shlex
import subprocess
import threading
from collections.abc import Collection, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor

from replica_manager.admin.fault_model import fault_model
from replica_manager.config.schema import Config
from replica_manager.deploy.errors import DeployError
from replica_manager.deploy.hosts.cell_file import Host, sections
from replica_manager.deploy.interface import Options

LOCK = "/run/lock/spare-deploy-{slot}"
"""A directory, which every user can create and lock. Without `sudo`, no password is needed."""
ANSWER_S = 30.0
RELEASE_S = 5
"""How long a command that has just ended may take to release its locks."""
_SCRIPT = """
mkdir -p -m 755 {lock} && exec 9< {lock} || exit
flock -w {wait_s} -E 75 9 || {{ [ $? = 75 ] && echo {busy}; exit; }}
echo {held}
{{ while sleep 20 && echo; do :; done 9<&- < /dev/null & }}
cat > /dev/null 9<&-
kill $!
"""
_HELD, _BUSY = "spare-lock-held", "spare-lock-busy"
_ANSWER_BYTES_MAX = 64 * 1024
_SSH_OPTIONS = (
    "BatchMode=yes",
    "ControlPath=none",
    "ConnectTimeout=10",
    "UpdateHostKeys=no",
    "ClearAllForwardings=yes",
    "ServerAliveInterval=60",
)
_Session = subprocess.Popen[bytes]
_held: dict[tuple[str, int], list[_Session]] = {}
"""The sessions of this process, by the name and slot of their cell."""


@contextlib.contextmanager
def locking_hosts(
    config: Config, options: Options, *, dry_run: bool = False, left_out: Collection[str] = ()
) -> Iterator[None]:
    """Hold the locks of the members' hosts but those `left_out`. A dry run or a nested call takes none.

    Raises:
        DeployError: another command has them.
    """
    if dry_run or (cell := (config.cell.name, config.cell.slot)) in _held:
        yield
        return
    hosts = {one.host: Host.of(one) for one in sections(config).values() if one.host not in left_out}
    lock = LOCK.format(slot=config.cell.slot)
    script = _SCRIPT.format(lock=lock, wait_s=RELEASE_S, held=_HELD, busy=_BUSY)
    sessions: dict[str, _Session] = {}
    try:
        for name, host in hosts.items():
            sessions[name] = _open(ssh_command(host, options, script))
        with ThreadPoolExecutor(len(hosts) or 1) as threads:
            answers = dict(zip(sessions, threads.map(_answer, sessions.values()), strict=True))
        held, busy = ([name for name in answers if answers[name] == word] for word in (_HELD, _BUSY))
        # Hosts that may lie must not block a command, but two commands cannot both hold a majority.
        if busy and (len(busy) > fault_model(config.cell).liars_max or 2 * len(held) <= len(hosts)):
            hint = f"wait until it ends; `fuser -v {lock}` on that host shows its session"
            raise DeployError(f"another deployment is running on {', '.join(busy)}; nothing was changed", hint)
        _held[cell] = [sessions[name] for name in held]
        yield
    finally:
        _held.pop(cell, None)
        _close(list(sessions.values()))


def lock_descriptors() -> list[int]:
    """Return the descriptors with which a child process keeps the locks, even if this one is killed.

    Raises:
        DeployError: all locks of a cell have ended, so another command may have begun.
    """
    for (name, _), sessions in _held.items():
        if sessions and all(session.poll() is not None for session in sessions):
            raise DeployError(f"the connections that lock the hosts of cell {name} were lost", "repeat the command")
    return [session.stdin.fileno() for sessions in _held.values() for session in sessions if session.stdin]


def ssh_command(host: Host, options: Options, script: str) -> list[str]:
    """Return the command that runs `script` on `host`."""
    user = options.ssh_user or host.user
    words = [*(f"-o{option}" for option in _SSH_OPTIONS), *(["-l", user] if user else ())]
    words += ["-F", str(options.ssh_config)] if options.ssh_config else []
    return ["ssh", "-aTx", *words, "--", host.name, shlex.join(["sh", "-c", script.strip().replace("\n", "; ")])]


def _open(command: Sequence[str]) -> _Session:
    """In a session of its own, so that Ctrl-C does not release the lock before Ansible has ended."""
    try:
        pipe = subprocess.PIPE
        return subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=subprocess.DEVNULL, start_new_session=True)
    except OSError as error:
        raise DeployError(f"ssh cannot be run: {error.strerror}", "run `apt-get install openssh-client`") from error


def _answer(session: _Session) -> str:
    """Return what the host says of its lock; empty if it does not answer in time. A login may print other lines."""
    assert session.stdout is not None
    timer, left = threading.Timer(ANSWER_S, session.kill), _ANSWER_BYTES_MAX
    timer.start()
    try:
        while line := session.stdout.readline(left):
            if (word := line.decode(errors="replace").strip()) in (_HELD, _BUSY):
                return word
            left -= len(line)
        return ""
    finally:
        timer.cancel()


def _close(sessions: Sequence[_Session]) -> None:
    """A host releases its lock when the connection closes."""
    for session in sessions:
        with session:
            session.kill()
