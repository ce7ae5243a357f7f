"""Runs the programs of an image build so that no process or mount outlives the build.

Each program runs in its own session and in its own mount and PID namespaces, which requires root. When the build ends
for any reason (an error, Ctrl-C, or `kill -9` of the builder), the kernel kills every process in the namespace and
removes its mounts.
"""

import os
import re
import selectors
import shlex
import signal
import subprocess
from collections import deque
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import IO, Final

import psutil

from images.errors import BuildFailed, DiskFull
from images.progress import ProgressLog

OUTPUT_LINES_KEPT: Final = 40
"""Number of output lines kept for an error; the log file has all of them."""
DETAIL_CHARACTERS_MAX: Final = 100
_ANNOUNCED_CHARACTERS_MAX: Final = 200
POLL_S: Final = 0.5
_NO_SPACE: Final = "no space left on device"
_ANNOUNCED: Final = re.compile(r"exec_wrapper\.adapters\.\w+: ((?:set-up step:|note:|(discarded a mail|warning:)) .*)")
"""Matches the line that the generic adapter logs before each setup step."""
_USER_INFORMATION: Final = re.compile(r"(?<=://)[^/\s]*@")
"""Matches the user and password in a URL (RFC 3986, section 3.2.1), as in apt's mirrors and proxies."""


def run(
    command: Sequence[str],
    progress: ProgressLog,
    log: Path,
    environment: Mapping[str, str],
    secrets: Sequence[str] = (),
    mount: Sequence[str] = (),
) -> None:
    """Run a program to completion, and show its latest line of output as the detail of the current step.

    Args:
        command: the program and its arguments; no shell is involved.
        progress: updated when there is output, and at least every `POLL_S`.
        log: the command, without passwords in URLs, and all output are appended to this file. It is created with mode
            0600, because the output may contain passwords too.
        environment: the complete environment of the program.
        secrets: replaced by a placeholder in the log, the progress display and errors.
        mount: the arguments of mount(8) for a mount that only the program sees.

    Raises:
        BuildFailed: the exit code is not 0.
        DiskFull: the exit code is not 0, and the output reports that no space is left.
    """
    with open(log, "a", encoding="utf-8", opener=partial(os.open, mode=0o600)) as log_file:
        log_file.write("$ " + _USER_INFORMATION.sub("", _redacted(" ".join(command), secrets)) + "\n")
        log_file.flush()
        process = subprocess.Popen(
            _contained(_with_mount(command, mount) if mount else command),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            env=dict(environment),
            start_new_session=True,
        )
        try:
            lines = _follow(process, progress, log_file, secrets)
        finally:
            _end(process)
    if process.returncode != 0:
        raise _failure(command, process.returncode, lines, log)


def spare_memory_mib() -> int:
    """Return how large a tmpfs a build may mount: a quarter of the available memory."""
    return int(psutil.virtual_memory().available) >> 22


def _contained(command: Sequence[str]) -> list[str]:
    """Wrap `command` so that it dies with its parent, together with all its descendants and mounts."""
    parent_watch = ["setpriv", "--pdeathsig", "KILL", "--"]
    namespaces = ["unshare", "--mount", "--pid", "--fork", "--kill-child=KILL", "--mount-proc", "--"]
    return [*parent_watch, *namespaces, *command]


def _with_mount(command: Sequence[str], mount: Sequence[str]) -> list[str]:
    return ["sh", "-c", f'mount {shlex.join(mount)} && exec "$@"', "sh", *command]


def _follow(
    process: subprocess.Popen[bytes], progress: ProgressLog, log_file: IO[str], secrets: Sequence[str]
) -> deque[str]:
    lines: deque[str] = deque(maxlen=OUTPUT_LINES_KEPT)
    assert process.stdout is not None
    os.set_blocking(process.stdout.fileno(), False)
    with selectors.DefaultSelector() as selector:
        selector.register(process.stdout, selectors.EVENT_READ)
        rest = ""
        while True:
            if not selector.select(POLL_S):
                progress.tick()
                continue
            chunk = os.read(process.stdout.fileno(), 65536).decode(errors="replace")
            if not chunk:
                break
            # Only complete lines are logged: a read may end in the middle of a secret.
            *complete, rest = (rest + chunk).replace("\r", "\n").split("\n")
            complete = [_redacted(line, secrets) for line in complete]
            log_file.writelines(f"{line}\n" for line in complete)
            log_file.flush()
            lines.extend(line for line in complete if line.strip())
            for found in filter(None, map(_ANNOUNCED.search, complete)):
                text = found[1].removeprefix("warning: ").strip()[:_ANNOUNCED_CHARACTERS_MAX]
                progress.announce("".join(filter(str.isprintable, text)), is_warning=bool(found[2]))
            progress.tick(_readable(lines[-1]) if lines else None)
    if rest.strip():
        lines.append(_redacted(rest, secrets))
        log_file.write(lines[-1] + "\n")
    process.wait()
    progress.note("")
    return lines


def _redacted(line: str, secrets: Sequence[str]) -> str:
    """Replace each secret, and each line of a secret that has several, unless that line is only punctuation."""
    parts = {part.strip() for secret in secrets if "\n" in secret for part in secret.split("\n")}
    for secret in sorted({*secrets, *(part for part in parts if re.search(r"\w", part))}, key=len, reverse=True):
        line = line.replace(secret, "[secret]")
    return line


def _readable(line: str) -> str:
    """Shorten a line of output for display, and remove mmdebstrap's `I: ` prefix."""
    return "".join(filter(str.isprintable, line.strip().removeprefix("I: ")[:DETAIL_CHARACTERS_MAX].expandtabs(1)))


def _end(process: subprocess.Popen[bytes]) -> None:
    """Kill the program's process group if it is still running, and release the process."""
    if process.poll() is None:
        os.killpg(process.pid, signal.SIGKILL)
    process.wait()
    if process.stdout is not None:
        process.stdout.close()


def _failure(command: Sequence[str], code: int, lines: deque[str], log: Path) -> BuildFailed | DiskFull:
    name = Path(command[0]).name
    if any(_NO_SPACE in line.lower() for line in lines):
        return DiskFull(f"{name} ran out of disk space.", f"Free some space on the file system of {log.parent}.")
    reason = next((line for line in lines if line.startswith(("E:", "ERROR", "error:", "step "))), "")
    reason = reason or (lines[-1] if lines else "no output")
    return BuildFailed(
        f"{name} failed with exit code {code}: {reason.strip()}", f"The full output is in {log}.", tuple(lines)
    )
