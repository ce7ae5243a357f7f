"""Output formatting: tables, JSON documents, and progress lines on standard error."""

import contextlib
import json
import sys
import time
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import click
lazy from rich.console import Console
lazy from rich.text import Text

lazy from replica_manager.admin.hostile_text import safe_text
lazy from replica_manager.cli.tables import FittedTable, Paragraph
lazy from replica_manager.records.events.wording import without_error_codes

SCHEMA = 1
"""Version of the JSON output. It changes when a key is removed or changes its meaning."""
PLAIN_WIDTH = 160
"""Table width when the output is a file or pipe, chosen so that values are not truncated."""


def print_json(document: dict[str, Any], *, indent: int | None = 2) -> None:
    """Print one JSON document, adding the `schema` version."""
    click.echo(json.dumps({"schema": SCHEMA, **document}, indent=indent, default=str))


def console() -> Any:
    """Return a rich console for standard output. It uses no color without a terminal or if `NO_COLOR` is set.

    It neither crops lines nor interprets markup, because strings may come from domains and clients.
    """

    class Uncropped(Console):
        def print(self, *objects: Any, **options: Any) -> None:
            super().print(*objects, **{"crop": False, **options})

    width = None if sys.stdout.isatty() else PLAIN_WIDTH
    return Uncropped(file=sys.stdout, width=width, highlight=False, markup=False, emoji=False, soft_wrap=False)


def is_wide() -> bool:
    """Return whether the running command was given `-o wide`."""
    context = click.get_current_context(silent=True)
    return context is not None and context.params.get("output") == "wide"


def table(
    columns: Sequence[str],
    rows: Iterable[Sequence[Any]],
    *,
    title: str = "",
    right: Sequence[str] = (),
    wide: Sequence[str] = (),
    optional: Sequence[str] = (),
) -> Any:
    """Return a table for `console().print`. It wraps sentences, and never cuts a word.

    Args:
        rows: the values. `None` is shown as `-`, and control characters as escapes.
        title: shown above the table.
        right: the headings of right-aligned columns.
        wide: the headings of minor columns, which only `-o wide` shows.
        optional: the headings of columns to leave out, the last one first, if the table is too wide.
    """
    shown = [index for index, heading in enumerate(columns) if heading not in wide or is_wide()]
    cells = [[_cell(row[index] if index < len(row) else "") for index in shown] for row in rows]
    return FittedTable([columns[index] for index in shown], cells, inert(title), right, is_wide(), optional)


def paragraph(text: Any, prefix: Any = "") -> Any:
    """Return a string or `Text` for `console().print`, escaped, and wrapped at spaces below the end of `prefix`."""
    return Paragraph(_cell(text), _cell(prefix))


def print_service_output(data: bytes | str) -> None:
    """Print what a service wrote: escaped on a terminal, and unchanged into a file or pipe."""
    click.echo(safe_text(data.expandtabs(), multiline=True) if sys.stdout.isatty() else data, nl=False)


def report_missing(member: object, error: Exception | str) -> None:
    """Tell on standard error that the output lacks a member."""
    click.echo(inert(without_error_codes(f"{member}: unknown: {error}")), err=True)


def inert(text: object, *, multiline: bool = False) -> str:
    """Return `text` with escapes for control and invisible characters. Use it for all text from domains and clients."""
    return safe_text(str(text), multiline=multiline)


_COLOURS = {
    word: colour
    for colour, words in {
        "green": ("serving", "active", "running", "agrees", "stable"),
        "yellow": ("starting", "degraded", "waiting", "open", "returning", "restarting", "learning", "suspected"),
        "magenta": ("unknown", "unconfirmed"),
        "bold yellow": ("warning",),
        "bold red": ("error",),
        "cyan": ("passive", "suspended", "standby"),
        "red": (
            *("not_serving", "no answer", "ended", "retired", "stopped", "differs", "diverged", "exceeded"),
            "contradicts",
            "failed",
            "not live",
            "wrong clock",
            "disagrees",
        ),
    }.items()
    for word in words
}


def state_text(state: str) -> Any:
    """Return a state or role with its colour."""
    return Text(inert(state), style=_COLOURS.get(state, ""))


def progress(write: Callable[[str], None] = lambda line: click.echo(line, err=True)) -> Callable[[str], None]:
    """Return a function that prints progress lines to standard error, with the seconds elapsed since this call."""
    started_s = time.monotonic()

    def report(line: str) -> None:
        # Ignore write errors: a full disk must not stop a proxy or interrupt the shutdown of a cell.
        with contextlib.suppress(OSError):
            write(f"[{time.monotonic() - started_s:6.1f} s] {inert(line, multiline=True)}")

    return report


def note(text: str) -> None:
    """Print a remark that is not part of the result to standard error."""
    click.echo(inert(text, multiline=True), err=True)


def check_summary(errors: int, warnings: int) -> str:
    """Return the last line of a command that checks a file."""
    if not errors and not warnings:
        return "no problems found"
    parts = [(errors, "error"), (warnings, "warning")]
    return ", ".join(f"{count} {word}{'s' if count > 1 else ''}" for count, word in parts if count)


def bytes_text(count: float | None) -> str | None:
    """Format a size in B, KiB, MiB or GiB."""
    if count is None:
        return None
    for unit in ("B", "KiB", "MiB"):
        if count < 1024:
            return f"{count:.0f} {unit}" if unit == "B" else f"{count:.1f} {unit}"
        count /= 1024
    return f"{count:.2f} GiB"


def seconds_text(seconds: float | None) -> str | None:
    """Format a duration in seconds, or as H:MM:SS from two minutes on."""
    if seconds is None:
        return None
    if seconds < 120:
        return f"{seconds:.1f} s"
    minutes, rest = divmod(round(seconds), 60)
    hours, minutes = divmod(minutes, 60)
    return f"{hours}:{minutes:02}:{rest:02}"


def time_text(at_us: int) -> str:
    """Format a timestamp as local time with milliseconds."""
    whole, rest_us = divmod(at_us, 1_000_000)
    try:
        return time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(whole)) + f".{rest_us // 1000:03}"
    except OverflowError, OSError, ValueError:  # the value may come from a faulty server
        return "????-??-?? ??:??:??.???"


def _cell(value: Any) -> Any:
    if isinstance(value, Text):
        return value if inert(value.plain) == value.plain else Text(inert(value.plain), value.style)
    if value is None:
        return Text("-")
    if isinstance(value, bool):
        return Text("yes" if value else "no")
    return Text(f"{value:,}".replace(",", " ") if isinstance(value, int) else inert(value))
