"""The keys of `service.toml` that `server` has replaced. Each gets a warning that says what to write instead."""

from collections.abc import Mapping
from typing import Any, Final

from images.services.web_presets import WEB_SECTIONS
from replica_manager.config.findings import Report
from replica_manager.config.positions import KeyPath

_FOR_MEMORY: Final = 'remove it; a server whose replies depend on its memory needs server = "kept"'
_HINTS: Final = {
    "settle_s": 'remove it; a server that writes after its reply needs server = "kept"',
    "stray_changes": 'remove it; a server that writes outside a request needs server = "kept"',
    "agreed_monotonic_clock": 'remove it; a server that shows its monotonic clock needs server = "kept"',
    "restart_after": _FOR_MEMORY,
    "restart_after_warm_up": _FOR_MEMORY,
}
_SECTION_HINTS: Final = {
    "restart_on_rewind": 'remove it; a server that remembers nothing may have server = "replaceable"'
}


def without_former_keys(values: Mapping[str, Any], report: Report) -> dict[str, Any]:
    """Return the values of a description without those keys, and warn of each."""

    def cleaned(table: Any, path: KeyPath, hints: Mapping[str, str] = _SECTION_HINTS) -> Any:
        if isinstance(table, list):
            return [cleaned(item, (*path, index)) for index, item in enumerate(table)]
        if not isinstance(table, dict):
            return table
        for key in table.keys() & hints.keys():
            report.warning((*path, key), "has no effect any more", hints[key])
        return {key: value for key, value in table.items() if key not in hints}

    sections = {name: cleaned(values[name], (name,)) for name in (*WEB_SECTIONS, "process") if name in values}
    return {**cleaned(dict(values), (), _HINTS), **sections}
