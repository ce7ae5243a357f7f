"""Disks and agreement logs that no domain or server uses any more: finds them, and deletes those that may go.

This is the only place where a server deletes a disk or a log, and it always asks `recovery/deletion.py` first.

| name | what it is |
| --- | --- |
| `sN.gG`, `sN.gG.qcow2` | the disk of a retired domain, where it was; a restart may boot it again |
| `….aside-TIME` | a disk whose name a fresh domain needed, or the log of a server that rejoined |
| `….former-cell-TIME` | a disk or a log of another history than the cell's; only an operator deletes it |
| `….damaged-TIME` | a damaged log; only an operator deletes it |

Source: `docs/decisions/0030-keeping-state.md`.
"""

import asyncio
import contextlib
import os
import re
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from replica_manager.config.paths import CellPaths
from replica_manager.config.schema import Config
from replica_manager.protocol.identifiers import DomainId
from replica_manager.server.domains.disks import DomainStorage, delete_disks
from replica_manager.server.storage.clean_stop import ASIDE, DAMAGED_LOG, FORMER_CELL, aside_path

if TYPE_CHECKING:
    from replica_manager.core.manager import ManagerCore

SWEEPS_PER_MEASUREMENT = 60
"""Adding up the files of a container's disk takes seconds."""
_SET_ASIDE = re.compile(rf".+\.({ASIDE}|{FORMER_CELL}|{DAMAGED_LOG})-\d{{8}}T\d+")


class Unused(NamedTuple):
    """A disk or a log that is not in use."""

    path: Path
    domain: DomainId | None = None
    """Whose disk it is, while it has its own name."""
    is_of_former_cell: bool = False


def find_unused(config: Config, server: int) -> list[Unused]:
    """Return all disks of a server, in use or not, and its former logs.  Blocks."""
    storage = DomainStorage(config, server)
    found = [Unused(disk, domain) for disk, domain in storage.disks()]
    places = [(directory, f"s{server}.g*") for directory in storage.directories]
    for directory, pattern in (*places, (CellPaths.of(config).state("server", server), "*log.*")):
        with contextlib.suppress(OSError):  # a failed disk
            matches = [(path, _SET_ASIDE.fullmatch(path.name)) for path in directory.glob(pattern)]
            found += [Unused(path, None, match[1] == FORMER_CELL) for path, match in matches if match]
    return sorted(set(found), key=lambda one: one.path)


def bytes_of(path: Path) -> int:
    """Return the space that a file or a directory takes; what cannot be read counts as nothing.  Blocks."""
    total = 0
    for file in (path, *(Path(top, name) for top, _, names in os.walk(path) for name in names)):
        with contextlib.suppress(OSError):
            total += 512 * file.lstat().st_blocks
    return total


class SetAside:
    """What one running server has set aside."""

    def __init__(self, config: Config, core: "ManagerCore", record: Callable[..., None]) -> None:
        """Serve `core`; `record` takes events."""
        self._config = config
        self._core = core
        self._server = core.settings.server
        self._record = record
        self._swept: object = None
        """What the core had destroyed at the last sweep that left nothing behind."""
        self._reported: set[Path] = set()
        self._undeletable: set[Path] = set()
        self._sweep_count = 0
        self._is_full = False

    def clear_name(self, domain: DomainId, label: str = ASIDE) -> None:
        """Move a disk out of the way of a fresh domain with the same name, which would overwrite it.  Blocks.

        Raises:
            OSError: it cannot be renamed.
        """
        for disk, owner in DomainStorage(self._config, self._server).disks():
            if owner == domain:
                disk.rename(aside_path(disk, label))
                self._swept = None

    def objection(self, unused: Unused, *, is_forced: bool = False) -> str:
        """Return why something has to be kept; empty: it may be deleted."""
        if unused.is_of_former_cell and not is_forced:
            return "it holds the state of a former cell"
        if f".{DAMAGED_LOG}-" in unused.path.name and not is_forced:
            return "it is a damaged log, which may show what is wrong with the disk"
        return self._core.deletion.objection(unused.domain, is_forced=is_forced)

    async def find(self) -> list[Unused]:
        """Return what is set aside now."""
        found = await asyncio.to_thread(find_unused, self._config, self._server)
        core = self._core
        return [
            one
            for one in found
            if one.domain is None or not (one.domain in core.feeds or core.cell.is_present(one.domain))
        ]

    async def delete(self, unused: Unused, *, is_forced: bool = False) -> str:
        """Delete something if the rule allows it; return why it is still there, or an empty text."""
        if objection := self.objection(unused, is_forced=is_forced):
            return objection
        path = unused.path
        if unused.domain is not None:
            # Without giving up the event loop: a fresh domain may get the name of one that the cell never knew.
            with contextlib.suppress(OSError):
                path = path.rename(aside_path(path))
            self._core.on_disk_deleted(unused.domain)
        for reason in await asyncio.to_thread(delete_disks, [path]):
            self._undeletable.add(path)
            self._record("disk_left", reason=reason)
            return reason
        self._record("set_aside_deleted", path=str(unused.path), forced=is_forced)
        return ""

    async def sweep(self) -> None:
        """Delete what is not needed any more, and raise an alarm if what is needed takes too much space."""
        destroyed = self._core.deletion.destroyed_count
        if self._swept == destroyed or not self._core.membership.is_current:
            return
        kept = []
        for unused in await self.find():
            if unused.path not in self._undeletable and (objection := await self.delete(unused)):
                kept.append(unused.path)
                if unused.path not in self._reported and self.objection(unused):
                    self._record("set_aside", path=str(unused.path), reason=objection)
        is_new, self._reported = not self._reported.issuperset(kept), set(kept)
        self._swept = None if kept else destroyed
        self._sweep_count += 1
        if is_new or not kept or self._sweep_count % SWEEPS_PER_MEASUREMENT == 0:
            await self._measure(kept)

    async def _measure(self, kept: list[Path]) -> None:
        """The agreement log counts too while it cannot be cut because of a disk that is set aside."""
        if self._core.cell.revival.ended:
            kept = [*kept, *CellPaths.of(self._config).state("server", self._server).glob("agreement.db*")]
        total = await asyncio.to_thread(sum, map(bytes_of, kept))
        limit = self._config.limits.set_aside_bytes_max
        if total > limit and not self._is_full:
            self._record("set_aside_full", bytes=total, limit=limit)
        self._is_full = total > limit

    # -- the control socket ------------------------------------------------------------------------------------

    async def list_all(self, _parameters: dict[str, Any]) -> dict[str, Any]:
        """Return what is set aside, with its size and why it is kept."""
        return {"set_aside": [await self._describe(unused) for unused in await self.find()]}

    async def prune(self, parameters: dict[str, Any]) -> dict[str, Any]:
        """Delete the `paths`, with `force` also those that the rule keeps; return why some are still there."""
        wanted, is_forced = parameters.get("paths"), parameters.get("force") is True
        found = [one for one in await self.find() if isinstance(wanted, list) and str(one.path) in wanted]
        reasons = {str(one.path): await self.delete(one, is_forced=is_forced) for one in found}
        return {"kept": {path: reason for path, reason in reasons.items() if reason}}

    async def _describe(self, unused: Unused) -> dict[str, Any]:
        size = await asyncio.to_thread(bytes_of, unused.path)
        return {"server": self._server, "path": str(unused.path), "bytes": size, "kept_because": self.objection(unused)}
