"""Which version a cell speaks, and why not the newest one, from what its servers say of themselves.  Pure.

A server of version 1 says nothing of it; so during an upgrade a program understands the answers of older servers too.
"""

from collections.abc import Mapping
from typing import Any

from replica_manager.admin.cell_view import CellView

Answer = Mapping[str, Any]
"""Of a server to `status`."""


def version_of(answer: Answer) -> int:
    """Return the version that the cell speaks in the words of one server."""
    return int((answer.get("version") or {}).get("cell", 1))


def version_lines(view: CellView) -> list[str]:
    """Return why the cell does not speak the newest version that one of its servers could; none if it does."""
    spoken = version_of(view.newest)
    newest = max((_newest(answer) for answer in view.answers.values()), default=1)
    if newest <= spoken:
        return []
    older = {f"s{server}" for server, answer in view.answers.items() if _newest(answer) < newest}
    away = {f"s{server}" for server in view.silent}
    for answer in view.answers.values():
        for row in (answer.get("version") or {}).get("members", ()):
            if row["version"] is None:
                away.add(row["member"])
            elif row["version"] < _newest(answer):
                older.add(row["member"])
    reasons = [_reason(older, "an older program, or held back"), _reason(away - older, "not heard")]
    return [f"the cell speaks version {spoken}, not {newest}: {'; '.join(filter(None, reasons)) or 'about to change'}"]


def _newest(answer: Answer) -> int:
    return int((answer.get("version") or {}).get("newest", 1))


def _reason(members: set[str], words: str) -> str:
    return f"{', '.join(sorted(members))} {words}" if members else ""
