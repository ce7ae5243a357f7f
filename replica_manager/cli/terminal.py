"""The operator at the terminal, as the procedures in `deploy` see them."""

import shutil
import textwrap
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Self

import click

from replica_manager.cli.exit_codes import ExitCode
from replica_manager.cli.options import Settings
from replica_manager.cli.output import inert, note, progress
from replica_manager.cli.questions import confirm_plan
lazy from images.progress import BuildProgress
lazy from replica_manager.admin.checks.preflight import check as check_file
lazy from replica_manager.cli.image import ProgressLine
lazy from replica_manager.config.findings import ConfigError, Finding
lazy from replica_manager.config.loader import load
lazy from replica_manager.config.schema import Config
lazy from replica_manager.deploy import deployment_of
lazy from replica_manager.deploy.interface import Deployment, Options
lazy from replica_manager.hypervisor.boot_image import image_problem


@dataclass(frozen=True, slots=True)
class Terminal:
    """The `deploy.interface.Operator` of a command with the options --yes and --dry-run."""

    settings: Settings
    yes: bool
    dry_run: bool = False

    def checked_config(self) -> Config:
        return checked_config(self.settings.path)

    def confirm(self, plan: Sequence[str], *, needs_answer: bool = True) -> bool:
        return confirm_plan(plan, yes=self.yes, dry_run=self.dry_run, needs_answer=needs_answer)

    def confirmed(self) -> Self:
        return replace(self, yes=True)

    def progress(self) -> Callable[[str], None]:
        return progress()

    def wrapped_progress(self) -> Callable[[str], None]:
        return wrapped_progress()

    def build_progress(self) -> Callable[[BuildProgress], None]:
        return ProgressLine().show

    def show(self, line: str) -> None:
        click.echo(line)

    def note(self, line: str) -> None:
        note(line)

    def usage_error(self, message: str) -> Exception:
        return click.UsageError(message)

    def deployment(self, options: Options | None = None) -> Deployment:
        """Return the deployment of the cell that the command names."""
        return deployment_of(self.settings.load(), self, options or Options())


def exit_code(is_healthy: bool) -> int:
    """Return the exit code of a command that has started a cell."""
    return ExitCode.OK if is_healthy else ExitCode.DEGRADED


def findings_of(path: Path) -> list[Finding]:
    """Check a cell file against this machine and its images."""
    return check_file(path, image_problem)


def checked_config(path: Path) -> Config:
    """Return the configuration and print its warnings.

    Raises:
        ConfigError: it has errors, or this machine lacks something that it needs.
    """
    findings = findings_of(path)
    if any(finding.severity == "error" for finding in findings):
        raise ConfigError(str(path), findings)
    for finding in findings:
        click.echo(finding.render(str(path)), err=True)
    return load(path)


def wrapped_progress() -> Callable[[str], None]:
    """Return a function that prints progress to standard error, with the elapsed time, wrapped at word boundaries."""
    started_s = time.monotonic()

    def report(text: str) -> None:
        stamp, width = f"[{time.monotonic() - started_s:6.1f} s] ", shutil.get_terminal_size().columns
        for index, line in enumerate(map(inert, text.splitlines())):
            indents: Any = {"initial_indent": "  " if index else stamp, "subsequent_indent": " " * (4 if index else 11)}
            click.echo(textwrap.fill(line, width, break_on_hyphens=False, break_long_words=False, **indents), err=True)

    return report
