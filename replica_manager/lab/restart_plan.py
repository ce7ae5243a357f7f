"""What an operator says about the state of an earlier run when the whole cell is started again."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from replica_manager.config.paths import CellPaths, MemberKind
from replica_manager.config.schema import Config
from replica_manager.protocol.control_errors import ProcessError
from replica_manager.server.domains.disks import DomainStorage
from replica_manager.server.storage.clean_stop import FORMER_CELL, LOG, LogMarks, aside_path
from replica_manager.system.errors import LogsIncomplete


@dataclass(frozen=True, slots=True)
class Restart:
    """How to restart."""

    without: Sequence[int] = ()
    """Servers that have stopped for ever, for which the operator vouches."""
    accepts_loss: bool = False
    """Go on with logs that may miss what clients were told last."""

    def words(self, kind: MemberKind) -> Sequence[str]:
        """Return what is added to the command of a member."""
        loss = ("--accept-loss",) if self.accepts_loss else ()
        vouched = [word for server in self.without for word in ("--without", str(server))] if kind == "server" else []
        return (*loss, *vouched)


PLAIN = Restart()


def require_complete_logs(config: Config, restart: Restart) -> None:
    """Refuse a restart that may have lost acknowledged requests.

    Raises:
        LogsIncomplete: a server has ended without syncing its log, and the operator has not accepted that.
    """
    if restart.accepts_loss:
        return
    paths = CellPaths.of(config)
    wanted = [server.id for server in config.server if server.id not in restart.without]
    durability = config.cell.durability
    unclean = [server for server in wanted if LogMarks(paths.state("server", server), durability).is_unsynced]
    if unclean:
        raise LogsIncomplete(unclean)


def require_no_outage(answers: Iterable[Mapping[str, Any]]) -> None:
    """Stop waiting for servers that say, in their `status`, that only an operator's decision helps.

    Raises:
        ProcessError: with the cause and the command.
    """
    for answer in answers:
        if (outage := answer.get("outage")) and outage["is_final"]:
            raise ProcessError(outage["reason"], outage["hint"])


def reset_witnesses(config: Config, restart: Restart) -> None:
    """Before a restart that may drop a part of the history: witnesses that remember that part would refuse it."""
    if restart.without and restart.accepts_loss:
        for witness in config.witness:
            _set_log_aside(config, "witness", witness.id)


def set_absent_aside(config: Config, restart: Restart, report: Callable[[str], None]) -> None:
    """After the cell has gone on without some servers: what they have left must never start a second cell.

    It may hold writes that the cell lacks, so only an operator deletes it.
    """
    for server in restart.without:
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
