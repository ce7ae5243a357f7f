"""The operator's options for restarting a whole cell from existing state, and the checks that go with them."""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass

from replica_manager.admin.fault_model import fault_model
from replica_manager.config.byzantine_rules import tolerance_of
from replica_manager.config.paths import CellPaths, MemberKind, upgrade_record
from replica_manager.config.schema import Config
from replica_manager.protocol.control_errors import ProcessError
from replica_manager.protocol.status import Status
from replica_manager.server.domains.clean_disk_removal import delete_clean_disks
from replica_manager.server.domains.disks import DomainStorage
from replica_manager.server.storage.clean_stop import FORMER_CELL, LOG, LogMarks, aside_path
from replica_manager.system.durable_files import remove_mark, replace_file
from replica_manager.system.errors import LogsIncomplete


@dataclass(frozen=True, slots=True)
class Restart:
    """How a cell starts: the options `--without`, `--accept-loss` and `--wait`, and whether it is paused."""

    without: Sequence[int] = ()
    """Servers that the operator guarantees are permanently stopped."""
    accepts_loss: bool = False
    """Restart even if the logs may lack the most recent acknowledged writes."""
    is_paused: bool = False
    """Refuse all clients, and start only the members."""
    pause_id: str = ""
    """The id of an upgrade's pause, which a new cell keeps. If this is empty, a new cell ends any such pause."""
    wait_s: int = 0
    """Longest time without progress on any server; 0 derives it from `boot_ms`."""

    def words(self, kind: MemberKind) -> Sequence[str]:
        """Return the arguments to add to a member's command line."""
        loss = ("--accept-loss",) if self.accepts_loss else ()
        vouched = [word for server in self.without for word in ("--without", str(server))] if kind == "server" else []
        return (*loss, *vouched)


PLAIN = Restart()
_PAUSE_ID = b"start"


def set_pause(config: Config, restart: Restart, *, is_new: bool = False) -> None:
    """Make the servers start paused, or end a pause that no longer applies. See `server.intake_pause`."""
    is_upgrade_over = is_new and not restart.pause_id
    if is_upgrade_over:
        remove_mark(upgrade_record(config))
    for mark in (CellPaths.of(config).pause_mark(server.id) for server in config.server):
        if restart.is_paused:
            replace_file(mark, _PAUSE_ID)
        elif mark.exists() and (is_upgrade_over or mark.read_bytes() == _PAUSE_ID):
            remove_mark(mark)


def kept_pauses(config: Config) -> dict[int, str]:
    """Return the id of the pause that each server keeps, whether it runs or not; empty if it keeps none."""
    marks = {server.id: CellPaths.of(config).pause_mark(server.id) for server in config.server}
    return {server: mark.read_text(errors="replace") if mark.exists() else "" for server, mark in marks.items()}


def require_complete_logs(config: Config, restart: Restart) -> None:
    """Refuse a restart that may lose acknowledged requests.

    Raises:
        LogsIncomplete: a server stopped without syncing its log, and the operator has not accepted the loss.
    """
    if restart.accepts_loss:
        return
    paths = CellPaths.of(config)
    wanted = [server.id for server in config.server if server.id not in restart.without]
    durability = config.cell.durability
    unclean = [server for server in wanted if LogMarks(paths.state("server", server), durability).is_unsynced]
    # With `pbft` and `rebft`, such a server does not vote. If the others form a quorum, they have every request.
    spare = tolerance_of(config).liveness - len(restart.without) if fault_model(config.cell).has_membership else 0
    if len(unclean) > (0 if config.cell.has_tpms else max(0, spare)):  # Without their TPMs, all servers must vote.
        raise LogsIncomplete(unclean)


def require_no_outage(answers: Iterable[Status]) -> None:
    """Fail if a server's status reports an outage that only an operator can resolve.

    Raises:
        ProcessError: with the cause and the command to run.
    """
    for answer in answers:
        if (outage := answer.outage) and outage.is_final:
            raise ProcessError(outage.reason, outage.hint)


def reset_witnesses(config: Config, restart: Restart) -> None:
    """Set the witnesses' logs aside if the restart may drop entries. A witness that has them would refuse it."""
    if restart.without and restart.accepts_loss:
        for witness in config.witness:
            _set_log_aside(config, "witness", witness.id)


def set_absent_aside(config: Config, restart: Restart, report: Callable[[str], None]) -> None:
    """Set aside the logs and disks of the servers that the cell restarted without.

    They must never start a second cell. They may contain writes that the cell lacks, so only an operator deletes them.
    """
    for server in restart.without:
        delete_clean_disks(config, server)
        try:
            _set_log_aside(config, "server", server)
            for disk, _ in DomainStorage(config, server).disks():
                disk.rename(aside_path(disk, FORMER_CELL))
        except OSError as error:
            report(f"server {server}: empty its directory before it joins again; {error.filename}: {error.strerror}")


def _set_log_aside(config: Config, kind: MemberKind, member: int) -> None:
    directory = CellPaths.of(config).state(kind, member)
    if (directory / LOG).exists():
        LogMarks(directory, config.cell.durability).set_log_aside(FORMER_CELL)
