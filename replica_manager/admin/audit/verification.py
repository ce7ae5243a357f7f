"""Reads and verifies the audit logs of a cell: from the disk if they are on this machine, and else from the members.

Each log is a chain of hashes. A separate head file names its newest record, so that a truncated log is noticed.
"""

import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import NamedTuple

from agreement.identifiers import MemberId
from replica_manager.admin.audit.comparison import compare
from replica_manager.admin.cell_view import no_server_responds
from replica_manager.admin.connections import connect, is_local, members_of
from replica_manager.admin.fault_model import fault_model
from replica_manager.admin.member_logs import fetch_log, read_local_log
from replica_manager.admin.members import OnMissing, ignore_missing, in_parallel, servers_of, witnesses_of
from replica_manager.config.paths import CellPaths
from replica_manager.config.schema import Config
from replica_manager.protocol.control_errors import ControlError, NoCertificate
from replica_manager.records.audit.chain import Chain, check_head, decode_head, read_chain

FETCH_TIMEOUT_S = 10.0


@dataclass(frozen=True, slots=True)
class VerifiedLog:
    """The result of verifying one member's audit log."""

    server: int
    """The id of the server, or in `Verification.witness_logs` of the witness."""
    file: Path
    record_count: int
    head: str
    """The number and hash of the newest record, such as `12 3fa9…`.

    An operator who does not trust this machine can store the value elsewhere, to detect a rewritten log later.
    """
    problems: Sequence[str]
    notes: Sequence[str]
    host: str = ""
    """The host that the log was fetched from; empty for a file on this machine."""


@dataclass(frozen=True, slots=True)
class Verification:
    """The result of verifying all audit logs."""

    logs: Sequence[VerifiedLog]
    contradictions: Sequence[str] = field(default=())
    """Disagreements between the logs of different servers."""
    unknown: Mapping[int, ControlError] = field(default_factory=dict)
    """By server id, why its log could not be fetched."""
    witness_logs: Sequence[VerifiedLog] = ()
    """They record only operators' commands, so they are not compared with each other."""
    unknown_witnesses: Mapping[int, ControlError] = field(default_factory=dict)

    @property
    def is_complete(self) -> bool:
        """Whether every log was read. A host without an operator's certificate can be expected to read only its own."""
        return all(
            isinstance(error, NoCertificate) for error in (*self.unknown.values(), *self.unknown_witnesses.values())
        )

    @property
    def is_intact(self) -> bool:
        """Whether no log has a problem and no logs disagree."""
        return not self.contradictions and not any(log.problems for log in (*self.logs, *self.witness_logs))


class _Files(NamedTuple):
    """The content of a member's audit files; None for one that does not exist."""

    head: bytes | None
    log: bytes | None
    is_fetched: bool = False


def read_chains(config: Config, on_missing: OnMissing = ignore_missing) -> Mapping[int, Chain]:
    """Return the audit logs by server id. A server whose log cannot be fetched is passed to `on_missing`.

    Raises:
        ControlUnavailable: no log is on this machine, and no server responds.
        OSError: a log exists but cannot be read.
    """
    files, unknown = _read_all(config, servers_of(config))
    for server, error in unknown.items():
        on_missing(server, error)
    return _chains(files)


def read_witness_chains(config: Config, on_missing: OnMissing = ignore_missing) -> Mapping[int, Chain]:
    """Like `read_chains`, by witness id. It is not an error if no witness responds."""
    files, unknown = _read_all(config, witnesses_of(config))
    for witness, error in unknown.items():
        on_missing(witness, error)
    return _chains(files)


def verify(config: Config, now_us: int) -> Verification:
    """Verify each audit log, and compare the logs with each other. `now_us` is the Unix time.

    Raises:
        ControlUnavailable: no log is on this machine, and no server responds.
        OSError: a file cannot be read.
    """
    files, unknown = _read_all(config, members_of(config))
    chains = _chains({member: file for member, file in files.items() if member.is_server})
    witness_chains = _chains({member: file for member, file in files.items() if not member.is_server})
    names = [server.host for server in config.server] + [witness.host for witness in config.witness]
    hosts = dict(zip(members_of(config), names, strict=True))
    logs: dict[MemberId, VerifiedLog] = {}
    for member, found in files.items():
        file, host = CellPaths.of(config).audit_files(member)[0], hosts[member] if found.is_fetched else ""
        chain = (chains if member.is_server else witness_chains).get(member.number)
        # The stored cells of release 0.1.0 have no audit log of a witness.
        is_expected = member.is_server and config.cell.kind == "one-machine" and bool(chains)
        if chain is not None:
            logs[member] = replace(_verified(member.number, file, chain, found.head), host=host)
        elif found.head is not None or found.is_fetched or is_expected:
            logs[member] = VerifiedLog(member.number, file, 0, "", ["the log file is missing"], (), host)
    return Verification(
        [log for member, log in logs.items() if member.is_server],
        # Servers that may lie record no positions. One that invented some could make the others' logs look truncated.
        compare(chains, now_us) if fault_model(config.cell).has_cell_state else (),
        {member.number: error for member, error in unknown.items() if member.is_server},
        [log for member, log in logs.items() if not member.is_server],
        {member.number: error for member, error in unknown.items() if not member.is_server},
    )


def _chains(files: Mapping[MemberId, _Files]) -> Mapping[int, Chain]:
    logs = {member.number: file.log for member, file in files.items()}
    return {number: read_chain(log, number) for number, log in logs.items() if log is not None}


def _read_all(
    config: Config, members: Sequence[MemberId]
) -> tuple[dict[MemberId, _Files], dict[MemberId, ControlError]]:
    # A server that may lie could send its log byte by byte.
    limit_s = 10 * FETCH_TIMEOUT_S if fault_model(config.cell).liars_max else None
    results = in_parallel(members, lambda member: _read(config, member), limit_s)
    unknown = {member: result for member, result in results.items() if isinstance(result, ControlError)}
    if len(unknown) == len(results) and any(member.is_server for member in members):
        raise no_server_responds(config, {member.number: one for member, one in unknown.items() if member.is_server})
    return {member: result for member, result in results.items() if isinstance(result, _Files)}, unknown


def _read(config: Config, member: MemberId) -> _Files:
    """Return a member's files. For one that does not respond, use copies that the operator has put on this machine."""
    # Read the head before the log. A running member advances its head only after it has written the log, so a head
    # that was read earlier cannot be ahead of an intact log.
    log_file, head_file = CellPaths.of(config).audit_files(member)
    if not is_local(config, member):
        try:
            with connect(config, member, FETCH_TIMEOUT_S) as client:
                return _Files(fetch_log(client, "audit_head"), fetch_log(client, "audit"), is_fetched=True)
        except ControlError:
            if not (os.path.exists(head_file) or os.path.exists(log_file)):
                raise
    return _Files(read_local_log(head_file), read_local_log(log_file))


def _verified(server: int, file: Path, chain: Chain, head: bytes | None) -> VerifiedLog:
    behind = f", and {chain.break_count - 1} more breaks after it" if chain.break_count > 1 else ""
    breaks = [f"{chain.first_break}{behind}"] if chain.first_break else []
    against_head = check_head(chain, None if head is None else decode_head(head))
    problems = [*breaks, *([against_head] if against_head else []), *chain.losses]
    end = f"{chain.end.number} {chain.end.stated.hex()}" if chain.end.number else ""
    return VerifiedLog(server, file, len(chain.records), end, problems, tuple(chain.notes))
