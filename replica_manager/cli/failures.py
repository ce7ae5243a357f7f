"""Turns an exception into a one-sentence message, a hint and an exit code."""

import errno
import os
import sqlite3
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import dataclass

import click

from replica_manager.cli.exit_codes import ExitCode
from replica_manager.cli.output import inert
from replica_manager.config.findings import ConfigError
from replica_manager.protocol.control_errors import (
    AccessDenied,
    AlreadyRuns,
    ControlTimeout,
    ControlUnavailable,
    ForeignDirectory,
    MemberReplaced,
    RefusedByOperator,
    Unreachable,
)
from replica_manager.protocol.version import ReleaseTooOld
from replica_manager.records.events.wording import without_error_codes
from replica_manager.system.manual import locate_pages
from replica_manager.system.release import EXTRAS, install_command

_SPACE = "free some space on that file system; `df -h` and `df -i` show what is full"
_ACCESS = "check the owner and mode of the file and of the directories above it, or run as their owner"
_HINTS = {
    errno.ENOSPC: _SPACE,
    errno.EDQUOT: "free some space, or raise this user's disk quota",
    errno.EFBIG: "raise the file size limit (`ulimit -f`), or use another file system",
    errno.EACCES: _ACCESS,
    errno.EROFS: "use a directory on a writable file system",
    errno.ENOTDIR: "a component of this path is a file; move it away, or use another path",
    errno.EEXIST: "move it away, or use another path",
    errno.EMFILE: "raise the limit on open files (`ulimit -n`, or LimitNOFILE= in a unit)",
    errno.EADDRINUSE: "another process uses this address; `ss -ltnp` shows which",
    errno.EIO: "the device may be failing; see `dmesg`",
}


@dataclass(frozen=True, slots=True)
class Failure:
    """The lines to print, and the exit code."""

    lines: Sequence[str]
    code: ExitCode


def failure_of(error: Exception) -> Failure:
    """Return the message and exit code for `error`.

    This project's exceptions carry messages for operators. An unknown exception is reported as a bug.
    """
    if isinstance(error, ExceptionGroup):
        return failure_of(error.exceptions[0])
    if isinstance(error, ConfigError):
        return Failure([finding.render(error.file_name) for finding in error.findings], ExitCode.USAGE)
    if isinstance(error, click.UsageError):
        command = error.ctx.command_path if error.ctx else "spare"
        # click's wording confuses a user who typed a word where a number is expected.
        words = error.format_message().replace("valid integer range", "valid integer")
        return Failure(_with_hint(f"error: {words}", f"{command} --help"), ExitCode.USAGE)
    if isinstance(error, click.ClickException):
        return Failure([f"error: {error.format_message()}"], ExitCode.ERROR)
    if isinstance(error, ModuleNotFoundError) and (extra := _extra_with(error.name or "")):
        return Failure([f"error: this command needs the extra `{extra}`: {install_command(extra)}"], ExitCode.ERROR)
    hint = str(getattr(error, "hint", ""))
    if _is_ours(error):
        return Failure(_with_hint(f"error: {error}", hint), _code_of(error))
    if (found := system_failure(error)) is not None:
        return Failure(_with_hint(f"error: {found[0]}", found[1]), ExitCode.ERROR)
    words = f"internal error: {type(error).__name__}: {error}"
    return Failure(_with_hint(words, "this is a bug; rerun with --debug for a traceback"), ExitCode.ERROR)


def _extra_with(module: str) -> str | None:
    return next((extra for extra, modules in EXTRAS.items() if module.partition(".")[0] in modules), None)


def _is_ours(error: Exception) -> bool:
    """Return whether the error's message was written for operators."""
    package = type(error).__module__.partition(".")[0]
    return package in ("agreement", "exec_wrapper", "images", "replica_manager", "rubis_adapter", "benchmarks")


def _code_of(error: Exception) -> ExitCode:
    if isinstance(error, ControlTimeout | Unreachable):
        return ExitCode.TIMEOUT
    if isinstance(error, MemberReplaced):
        return ExitCode.REPLACED
    if isinstance(error, AccessDenied):
        return ExitCode.ERROR
    if isinstance(error, ControlUnavailable):
        return ExitCode.NOT_SERVING
    if isinstance(error, ReleaseTooOld):
        return ExitCode.OUTDATED
    if isinstance(error, RefusedByOperator | AlreadyRuns | ForeignDirectory):
        return ExitCode.USAGE
    return ExitCode.ERROR


def _with_hint(sentence: str, hint: str) -> list[str]:
    """Return the lines, escaped: an error may quote a domain's console."""
    return [
        inert(without_error_codes(sentence), multiline=True),
        *map(inert, f"hint: {locate_pages(hint)}".splitlines() if hint else []),
    ]


# -- errors of the operating system --------------------------------------------------------------------------


def system_failure(error: BaseException) -> tuple[str, str] | None:
    """Return a message and a hint if `error` was caused by the environment. Return `None` otherwise."""
    if isinstance(error, OSError):
        return _of_system_call(error)
    if isinstance(error, UnicodeEncodeError) and error.encoding == sys.getfilesystemencoding() != "utf-8":
        return f"{error.object} cannot be written in this locale's encoding, {error.encoding}", "set LANG=C.UTF-8"
    if isinstance(error, UnicodeEncodeError) and "\udc80" <= error.object[error.start] <= "\udcff":
        # The text is not shown, because it may be a whole document with secrets.
        return "a path or an argument is not valid UTF-8", "rename the file or directory, such as that of the cell file"
    if isinstance(error, MemoryError):
        return "out of memory", ""
    if isinstance(error, RuntimeError) and str(error).startswith("can't start new thread"):
        return str(error), ""
    if isinstance(error, subprocess.SubprocessError):
        return str(error), ""
    database_error = getattr(error, "orig", error)  # SQLAlchemy wraps it
    if isinstance(database_error, sqlite3.OperationalError):
        is_full = getattr(database_error, "sqlite_errorcode", 0) == sqlite3.SQLITE_FULL
        return f"a database file cannot be used: {database_error}", _SPACE if is_full else ""
    earlier: BaseException | None = error
    while earlier is not None:  # when a resource runs out, a cleanup error may hide the original one
        if isinstance(earlier, OSError) and earlier.errno in (errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.ENOSPC):
            return _of_system_call(earlier)
        earlier = earlier.__context__
    return None


def _of_system_call(error: OSError) -> tuple[str, str]:
    if error.errno == errno.ENOENT and not _has_working_directory():
        return "the working directory no longer exists", "change to another directory"
    if str(error) == "AF_UNIX path too long":
        return "the path of a socket is longer than 107 bytes", "use a shorter runtime_dir, --directory or TMPDIR"
    place = f"{error.filename}: " if error.filename else ""
    return f"{place}{error.strerror or error}", _HINTS.get(error.errno or 0, "")


def _has_working_directory() -> bool:
    try:
        os.getcwd()
    except FileNotFoundError:
        return False
    return True
