"""Derives from the servers' status which protocol version a cell uses, and why it is not the newest. No I/O.

Servers of protocol version 1 report no version. A missing version is read as 1, so that these functions also work with
older servers during an upgrade.
"""

from collections.abc import Mapping
from typing import Any

from replica_manager.admin.cell_view import CellView

Answer = Mapping[str, Any]
"""A server's response to `status`."""


def version_of(answer: Answer) -> int:
    """Return the cell's protocol version as one server reports it."""
    return int((answer.get("version") or {}).get("cell", 1))


def version_lines(view: CellView) -> list[str]:
    """Explain why the cell does not use the newest protocol version that a server supports; empty if it does."""
    current = version_of(view.newest)
    newest = max((_newest(answer) for answer in view.answers.values()), default=1)
    if newest <= current:
        return []
    older = {f"s{server}" for server, answer in view.answers.items() if _newest(answer) < newest}
    unreachable = {f"s{server}" for server in view.silent if server not in view.elsewhere}
    for answer in view.answers.values():
        for row in (answer.get("version") or {}).get("members", ()):
            if row["version"] is None:
                unreachable.add(row["member"])
            elif row["version"] < _newest(answer):
                older.add(row["member"])
    reasons = [
        _reason(older, "on an older release or with a version limit"),
        _reason(unreachable - older, "not reachable"),
    ]
    return [
        (
            f"the cell uses protocol version {current}, not {newest}: "
            f"{'; '.join(filter(None, reasons)) or 'about to change'}"
        )
    ]


def _newest(answer: Answer) -> int:
    return int((answer.get("version") or {}).get("newest", 1))


def _reason(members: set[str], text: str) -> str:
    return f"{', '.join(sorted(members))} {text}" if members else ""
