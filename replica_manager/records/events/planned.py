"""Decides which events are an expected part of planned work. They raise no alarm and are no warning. No I/O.

The lists are closed: an event that they do not name keeps its alarm and its severity during maintenance.

See docs/internals/rules.md, Q4: maintenance hides no fault.
"""

from collections.abc import Collection, Mapping
from typing import Any

_OF_A_RETURN = frozenset(("rejoining", "slots_skipped"))
"""What a member reports about itself when it comes back."""


def is_about_absence(kind: str, data: Mapping[str, Any], members: Collection[str]) -> bool:
    """Return whether an event only says that one of these members, such as `s1`, is away."""
    if kind in ("peer_down", "peer_unreachable"):
        return data.get("member") in members
    return kind == "membership_changed" and f"s{data.get('left_server')}" in members


def is_about_return(kind: str, *, is_replacement: bool) -> bool:
    """Return whether a member that comes back from planned work logs this event in any case.

    Only a replacement is expected to have no log. After a restart, a missing log is a fault.
    """
    return kind in _OF_A_RETURN or (is_replacement and kind == "memory_lost")
