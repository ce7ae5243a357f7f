"""From an exception to what an operator reads: one sentence, a hint, an exit code."""

from collections.abc import Sequence
from dataclasses import dataclass

import click

from replica_manager.cli.exit_codes import ExitCode
from replica_manager.cli.system_failures import system_failure
from replica_manager.config.findings import ConfigError
from replica_manager.protocol.control_errors import (
    AlreadyRuns,
    ControlTimeout,
    ControlUnavailable,
    ForeignDirectory,
    RefusedByOperator,
)
from replica_manager.protocol.version import ReleaseTooOld


@dataclass(frozen=True, slots=True)
class Failure:
    """What is said, and the code that the process ends with."""

    lines: Sequence[str]
    code: ExitCode


def failure_of(error: Exception) -> Failure:
    """Return what to say about `error`.

    Errors of the project are sentences already; anything else is our own mistake and is called so.
    """
    if isinstance(error, ExceptionGroup):
        return failure_of(error.exceptions[0])
    if isinstance(error, ConfigError):
        return Failure([finding.render(error.file_name) for finding in error.findings], ExitCode.USAGE)
    if isinstance(error, click.UsageError):
        command = error.ctx.command_path if error.ctx else "spare"
        # Nobody who typed a word for a number meant a range.
        words = error.format_message().replace("valid integer range", "valid integer")
        return Failure(_with_hint(f"error: {words}", f"{command} --help"), ExitCode.USAGE)
    if isinstance(error, click.ClickException):
        return Failure([f"error: {error.format_message()}"], ExitCode.ERROR)
    hint = str(getattr(error, "hint", ""))
    if _is_ours(error):
        return Failure(_with_hint(f"error: {error}", hint), _code_of(error))
    if (found := system_failure(error)) is not None:
        return Failure(_with_hint(f"error: {found[0]}", found[1]), ExitCode.ERROR)
    words = f"internal error: {type(error).__name__}: {error}"
    return Failure(_with_hint(words, "a mistake of this program; --debug shows where"), ExitCode.ERROR)


def _is_ours(error: Exception) -> bool:
    """Say whether the error's message was written for operators."""
    package = type(error).__module__.partition(".")[0]
    return package in ("agreement", "exec_wrapper", "images", "replica_manager", "rubis_adapter", "benchmarks")


def _code_of(error: Exception) -> ExitCode:
    if isinstance(error, ControlTimeout):
        return ExitCode.TIMEOUT
    if isinstance(error, ControlUnavailable):
        return ExitCode.NOT_SERVING
    if isinstance(error, ReleaseTooOld):
        return ExitCode.OUTDATED
    if isinstance(error, RefusedByOperator | AlreadyRuns | ForeignDirectory):
        return ExitCode.USAGE
    return ExitCode.ERROR


def _with_hint(sentence: str, hint: str) -> list[str]:
    return [sentence, *(f"hint: {hint}".splitlines() if hint else [])]
