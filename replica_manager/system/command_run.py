"""Runs an operator's command without blocking the event loop, with a timeout, and kills what it leaves behind."""

import asyncio
import contextlib
import errno
import os
import signal
from collections.abc import Mapping, Sequence
from functools import partial
from typing import BinaryIO

from replica_manager.system.system_calls import memfd_create

DYING_S = 10.0
"""How long to wait for killed processes to close the pipe. One that left the command's session may keep it open."""
OUTPUT_BYTES_SHOWN = 300
"""Only this many of the last output bytes of a failed command are reported."""


async def run_command(words: Sequence[str], environment: Mapping[str, str], stdin: bytes, limit_s: float) -> str:
    """Run a command; return why it failed, or an empty string if it succeeded.

    A command that takes longer than `limit_s` is killed together with its process group.

    `environment` is added to this process's environment.
    """
    try:
        with _file_of(stdin) as file:
            process = await _start(words, {**os.environ, **environment}, file)
    except (OSError, ValueError) as error:
        return f"{words[0]} cannot be run: {error}"
    try:
        output = await asyncio.wait_for(_finish(process), limit_s)
    except TimeoutError:
        return f"{words[0]} timed out after {limit_s:g} s and was killed"
    finally:
        if process.returncode is None or process.stdout is None or not process.stdout.at_eof():
            # Kill the group: children hold the pipe open, and could complete the command after its timeout.
            with contextlib.suppress(ProcessLookupError, PermissionError):
                os.killpg(process.pid, signal.SIGKILL)
            await process.wait()
            # Killed children exit asynchronously. Wait until they close the pipe, or the event loop may end first.
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(_finish(process), DYING_S)
    code = process.returncode
    assert code is not None, "the process has been waited for"
    if code == 0:
        return ""
    how = f"was killed by signal {-code}" if code < 0 else f"failed with exit code {code}"
    return f"{words[0]} {how}" + (f": {output}" if output else "")


async def _start(words: Sequence[str], environment: Mapping[str, str], stdin: BinaryIO) -> asyncio.subprocess.Process:
    """Like `execvp`, leave a script without a `#!` line to the shell. The event loops do not."""
    start = partial(
        asyncio.create_subprocess_exec,
        stdin=stdin,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
        env=environment,
        start_new_session=True,
    )
    try:
        return await start(*words)
    except OSError as error:
        if error.errno != errno.ENOEXEC:
            raise
    return await start("/bin/sh", "-c", 'exec "$@"', "sh", *words)


def _file_of(content: bytes) -> BinaryIO:
    """Return an open in-memory file with this content.

    A pipe would not do: a command need not read its input, and uvloop raises "unable to perform operation on
    <WriteUnixTransport closed=True …>; the handler is closed" when the reader has exited.
    """
    file = os.fdopen(memfd_create("input"), "r+b")
    file.write(content)
    file.seek(0)
    return file


async def _finish(process: asyncio.subprocess.Process) -> str:
    """Read all output and wait for the process to exit; return the end of the output."""
    assert process.stdout is not None
    output = b""
    while chunk := await process.stdout.read(4096):
        output = (output + chunk)[-OUTPUT_BYTES_SHOWN:]
    await process.wait()
    return output.decode(errors="replace").strip()
