"""The points of an archive as operators write them: a sequence number or a time."""

import re
from datetime import UTC, datetime, timedelta
from typing import Any

import click

from replica_manager.cli.options import not_empty
lazy from replica_manager.state.backups.catalog import Target

_TIME = re.compile(
    r"(\d{4}-\d\d-\d\d|\d{8}(?=T))"
    r"([T ](\d\d:\d\d(:\d\d([.,]\d{1,6}0*)?)?|\d{6})( ?Z| UTC| ?[+-](0\d|1[0-4])(:?(00|30|45))?)?)?",
    re.ASCII,
)
"""`fromisoformat` alone reads `14.35` as a fraction of a second, and `14-05` as an hour with an offset."""
timeline_option = click.option(
    "--timeline",
    callback=not_empty,
    metavar="NAME",
    help="The history that is meant, as `spare backup --list` names it.",
)


class Point(click.ParamType):  # type: ignore[type-arg]
    """A time without an offset is in this machine's zone."""

    name = "TIME|SEQUENCE"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Target:
        text = str(value).strip()
        if text.isascii() and text.isdigit() and len(text) < 19 and int(text):
            return Target(sequence=int(text))
        try:
            moment = datetime.fromisoformat(
                re.sub(" (?=[Z+-])", "", text.replace(" UTC", "Z")) if _TIME.fullmatch(text) else ""
            )
            first, second = (moment.replace(fold=fold).astimezone(UTC) for fold in (0, 1))
        except ValueError, OverflowError:
            self.fail(f"{text!r} is neither a sequence number nor a time such as 2026-12-29T14:05:00+01:00", param, ctx)
        if not 1970 <= first.year < 9999:
            self.fail(f"{text} is not between the years 1970 and 9998", param, ctx)
        if first != second:
            self.fail(f"the clocks change at {text} in this machine's zone; add an offset, such as +01:00", param, ctx)
        return Target(time_us=(first - datetime.fromtimestamp(0, UTC)) // timedelta(microseconds=1))
