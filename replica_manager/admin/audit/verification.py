"""Verifies the audit logs on this machine."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from replica_manager.admin.audit.comparison import compare
from replica_manager.config.paths import CellPaths
from replica_manager.config.schema import Config
from replica_manager.records.audit.chain import Chain, check_head, decode_head, read_chain


@dataclass(frozen=True, slots=True)
class VerifiedLog:
    """The result of verifying one server's audit log."""

    server: int
    file: Path
    record_count: int
    head: str
    """The number and hash of the newest record, such as `12 3fa9…`.

    An operator who does not trust this machine can store the value elsewhere, to detect a rewritten log later.
    """
    problems: Sequence[str]
    notes: Sequence[str]


@dataclass(frozen=True, slots=True)
class Verification:
    """The result of verifying all audit logs on this machine."""

    logs: Sequence[VerifiedLog]
    contradictions: Sequence[str] = field(default=())
    """Disagreements between the logs of different servers."""

    @property
    def is_intact(self) -> bool:
        """Whether no log has a problem and no logs disagree."""
        return not self.contradictions and not any(log.problems for log in self.logs)


def read_chains(config: Config) -> Mapping[int, Chain]:
    """Return the audit logs on this machine, by server id.

    Raises:
        OSError: a log exists but cannot be read.
    """
    paths = CellPaths.of(config)
    files = {server.id: paths.audit_log(server.id) for server in config.server}
    return {server: read_chain(file.read_bytes(), server) for server, file in files.items() if file.exists()}


def verify(config: Config, now_us: int) -> Verification:
    """Verify each audit log on this machine, and compare the logs with each other.

    Args:
        config: the complete configuration.
        now_us: the wall-clock time, in microseconds since 1970.

    Raises:
        OSError: a file cannot be read.
    """
    paths = CellPaths.of(config)
    # Read the heads before the logs. A running server advances its head only after it has written the log, so a head
    # that was read earlier cannot be ahead of an intact log.
    heads = {server.id: _read(paths.audit_head(server.id)) for server in config.server}
    chains = read_chains(config)
    is_expected = config.cell.kind == "one-machine" and bool(chains)
    logs = []
    for server, head in heads.items():
        file, chain = paths.audit_log(server), chains.get(server)
        if chain is not None:
            logs.append(_verified(server, file, chain, head))
        elif head is not None or is_expected:
            logs.append(VerifiedLog(server, file, 0, "", ["the log file is missing"], ()))
    return Verification(logs, compare(chains, now_us))


def _verified(server: int, file: Path, chain: Chain, head: bytes | None) -> VerifiedLog:
    behind = f", and {chain.break_count - 1} more breaks after it" if chain.break_count > 1 else ""
    breaks = [f"{chain.first_break}{behind}"] if chain.first_break else []
    against_head = check_head(chain, None if head is None else decode_head(head))
    problems = [*breaks, *([against_head] if against_head else []), *chain.losses]
    end = f"{chain.end.number} {chain.end.stated.hex()}" if chain.end.number else ""
    return VerifiedLog(server, file, len(chain.records), end, problems, tuple(chain.notes))


def _read(path: Path) -> bytes | None:
    try:
        return path.read_bytes()
    except FileNotFoundError:
        return None
