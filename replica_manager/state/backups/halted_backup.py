"""Backs up a cell that has no quorum. `byzantine.halting` has the argument for what such a backup contains."""

import time
from collections import Counter
from collections.abc import Generator, Iterable, Mapping
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from replica_manager.admin.byzantine.orders import POLL_S, ask_servers, current_membership, needed_count
from replica_manager.admin.byzantine.snapshots import Snapshot
from replica_manager.admin.cell_view import look_at_servers
from replica_manager.byzantine.halting import common_slot, has_converged, liars_needed, vouchers
from replica_manager.config.schema import Config
from replica_manager.protocol.control_errors import RequestRefused
from replica_manager.protocol.control_methods import Control
from replica_manager.protocol.control_results import Standing
from replica_manager.protocol.health import Kind
from replica_manager.protocol.scrubs import groups_text
from replica_manager.records.processes import Reporter
from replica_manager.state.backups.directory import BackupError, backup_name, list_backups, locked
from replica_manager.state.backups.writing import Outcome, verify_backup
from replica_manager.state.export import snapshot_limit_s, write_state
from replica_manager.system.durable_files import sync_directory

QUIET_ELECTIONS, QUIET_S_MIN = 8, 5.0
"""How long servers that differ may make no progress. A passive one waits five election timeouts before it fetches."""


def take_halted_backup(
    config: Config, directory: Path, report: Reporter, *, accepts_loss: bool, may_load: bool
) -> Outcome:
    """Write a backup and try to load it. Delete no earlier one, since it may have a later state.

    `Outcome.exported` also has `slot`, `vouching_servers` and `liars_needed`.

    Raises:
        ControlError: no state wins the vote, or it may be wrong or lack writes and `accepts_loss` is not set.
        StateFileError, OSError: the file cannot be written, or does not read back intact.
    """
    cell = config.cell.name
    with locked(directory, cell):
        incoming, number = (
            directory / f".{cell}.incoming",
            max((other.number for other in list_backups(directory, cell)), default=0),
        )
        path = directory / backup_name(cell, number + 1, datetime.now(UTC))
        items = _HaltedCell(config, accepts_loss=accepts_loss).items(report)
        exported = write_state(config, incoming, items, report, may_overwrite=True)
        incoming.rename(path)
        sync_directory(directory)
        backup = next(other for other in list_backups(directory, cell) if other.path == path)
    return Outcome(path, exported, [], {}, verify_backup(config, backup, report, may_load=may_load))


class _HaltedCell:
    """The servers of a halted cell. A server's *floor* is the highest slot that it may have helped to decide."""

    def __init__(self, config: Config, *, accepts_loss: bool) -> None:
        self._config, self._accepts_loss = config, accepts_loss
        self._membership = current_membership(config)
        self._needed = needed_count(config, self._membership)
        self._servers = [server.id for server in config.server if server.id in self._membership.weights]

    def items(self, report: Reporter) -> Generator[Mapping[str, Any]]:
        """Yield the items of `Snapshot.items`. The floors are read again at the end, in case the cell has resumed."""
        report("waiting for the servers to fetch decisions from each other")
        standings = self._converge()
        if (slot := common_slot(standings, self._needed)) is None:
            raise BackupError(
                f"no {self._needed} servers have a state at the same slot: {self._describe(standings)}",
                "start every server that still has its disks, and try again; otherwise restore an earlier backup",
            )
        self._completeness(standings, slot)
        self._require_no_split(slot, report)
        snapshot = Snapshot(self._config, snapshot_limit_s(self._config), keeps_parts=True, halted_slot=slot)
        for item in snapshot.items(report, None):
            yield {"done": item["done"] | self._completeness(self._ask(standings), slot)} if "done" in item else item

    def _require_no_split(self, slot: int, report: Reporter) -> None:
        """Compare all states, because the export takes that of the first `f + 1` servers that agree."""
        report("comparing the servers' states")
        offers = Snapshot.compared(self._config, snapshot_limit_s(self._config), slot).offers
        groups = groups_text({f"s{server}": offer.digest.encode() for server, offer in offers.items()})
        largest = max(Counter(offer.digest for offer in offers.values()).values())
        if largest < self._needed or len(offers) - largest >= self._needed:
            raise BackupError(
                f"the servers' states differ, and none has won the vote: {groups}",
                f"to back up the state of {self._needed} equal servers, stop the others, and add --accept-loss",
            )
        answers = look_at_servers(self._config).answers.values()
        has_differed = largest < len(offers) or any(answer.has_condition(Kind.REPLICAS_SPLIT) for answer in answers)
        if has_differed and len(self._servers) - largest >= self._needed:
            doubt = f"the servers' states have differed, and too few are left to show which is right: {groups}"
            if not self._accepts_loss:
                raise BackupError(doubt, "start more servers; to back up the largest group's state, add --accept-loss")
            report(f"warning: {doubt}")

    def _converge(self) -> dict[int, Standing]:
        """Wait while the servers make progress. A faulty one can claim that, so there is a limit."""
        timeouts, standings, moved_s = self._config.timeouts, self._ask(self._servers), time.monotonic()
        end_s = moved_s + (timeouts.boot_ms + timeouts.state_ms) / 1000
        quiet_s = max(QUIET_S_MIN, QUIET_ELECTIONS * timeouts.election_ms / 1000)
        while not has_converged(standings, self._needed) and time.monotonic() < min(end_s, moved_s + quiet_s):
            time.sleep(POLL_S)
            earlier, standings = standings, self._ask(self._servers)
            if standings != earlier or any(standing.is_working for standing in standings.values()):
                moved_s = time.monotonic()
        return standings

    def _ask(self, servers: Iterable[int]) -> dict[int, Standing]:
        try:
            return ask_servers(self._config, Control.standing(), servers)
        except RequestRefused as error:
            if error.code != "not_found":
                raise
            raise BackupError("the servers run a release without --halted", "restart them with this one") from error

    def _completeness(self, standings: Mapping[int, Standing], slot: int) -> dict[str, Any]:
        """Return who vouches that `slot` has all acknowledged writes. If too few do, a loss must be accepted."""
        vouching = vouchers(self._membership, standings, slot)
        if not (count := liars_needed(self._membership, vouching)) and not self._accepts_loss:
            raise BackupError(
                f"the state at slot {slot} may lack acknowledged writes: {self._describe(standings)}",
                "start every server that still has its log; to back up this state anyway, add --accept-loss",
            )
        return {"slot": slot, "vouching_servers": vouching, "liars_needed": count}

    def _describe(self, standings: Mapping[int, Standing]) -> str:
        return "; ".join(f"server {server} {self._text(standings.get(server))}" for server in self._servers)

    def _text(self, standing: Standing | None) -> str:
        if standing is None:
            return "gives no answer"
        slot, floor = standing.executed_slot, standing.floor_slot
        state = "has no state that fits its log" if slot is None else f"has executed slot {slot}"
        is_known = floor is not None and standing.epoch == self._membership.epoch
        return f"{state} and " + (f"has voted up to slot {floor}" if is_known else "cannot vouch for its votes")
