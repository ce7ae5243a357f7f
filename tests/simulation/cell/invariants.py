"""Invariants of a core that are too costly to assert in production. Each names its rule in docs/internals/rules.md.

The other checkers judge the outcome of a run. These stop it at the step that breaks a rule.
"""

from itertools import pairwise
from typing import NamedTuple

from agreement.changes import Change, Entry
from replica_manager.core.cell.entries import command_name, raises_version
from replica_manager.core.cell.state import CellState
from replica_manager.core.manager import ManagerCore
from replica_manager.protocol.identifiers import generation_of
from replica_manager.protocol.reasons import DEMOTED
from replica_manager.protocol.roles import Role
from replica_manager.protocol.version import FLOOR_VERSION
from tests.simulation.cell.rules import require


class Before(NamedTuple):
    """The parts of a cell state against which the state after the next entry is checked."""

    version: int
    stable_all: int
    durable_all: int
    has_revivable: bool

    @classmethod
    def of(cls, cell: CellState) -> Before:
        return cls(cell.version, cell.stable_all, cell.durable_all, bool(cell.revival.ended))


def check_floor(version: int, agreed: Entry | Change) -> None:
    """Check an entry that is ordered while the cell is at `version`."""
    if version < FLOOR_VERSION and isinstance(agreed, Entry):
        require(raises_version(agreed.payload), "V4: the floor comes first", command_name(agreed))


def check_entry(before: Before, cell: CellState) -> None:
    """Check the cell state after an entry."""
    at = f"at {cell.sequence}"
    require(cell.version >= before.version, "V2: the version never falls", at)
    require(cell.stable_all >= before.stable_all, "L12: stable_all never falls", at)
    require(cell.durable_all >= before.durable_all, "L4: durable_all never falls", at)
    if before.has_revivable and cell.revival.ended:
        require(cell.durable_all == before.durable_all, "D2: the log is kept for revivable domains", at)
    gone = [member for member in cell.members.values() if not member.is_live]
    require(cell.f_prime == max(0, cell.f - len(gone)), "S1: each departure uses up one fault", at)
    if cell.mode.fixed_threshold is None:
        extra = any(not member.is_fenced for member in gone)
        require(cell.threshold == cell.f_prime + 1 + extra, "S2: T is f'+1, or f'+2 after an unfenced departure", at)
    _check_domains(cell, at)
    if cell.round is not None:
        require(cell.round.accepted <= cell.round.count, "L2: a round activates no more than it asks for", at)
    if cell.recoveries.current is not None:
        require(len(cell.recoveries.current.leaving) <= 1, "M6: one server switches at a time", at)
    if cell.state_point is not None:
        roles = {cell.domains[domain].role for domain in cell.state_point.domains}
        require(roles <= {Role.STARTING}, "M12: only starting domains keep a snapshot position open", at)


def _check_domains(cell: CellState, at: str) -> None:
    for domain, record in cell.domains.items():
        where, has_state = f"{domain} {at}", record.role in (Role.ACTIVE, Role.PASSIVE)
        require(record.is_counted or record.role is Role.RETIRED, "L10: a domain without a vote is retired", where)
        require(not has_state or cell.is_live(record.server), "L9: only live servers have voting domains", where)
        require(generation_of(domain) < cell.next_generation[record.server], "L9: names are never reused", where)
        if (record.since, record.reason) == (cell.sequence, DEMOTED):
            require(len(cell.domains_in(Role.ACTIVE)) >= cell.threshold, "L5: a demotion leaves T active", where)
        if cell.restarting is not None:
            is_expected = cell.restarting.is_expected(domain)
            require(has_state or not is_expected, "L4: a restart relies on no retired domain", where)


def check_core(core: ManagerCore) -> None:
    """Check what one server knows locally, between two inputs."""
    requests, prefix = core.parts.requests, core.parts.buffer.prefix
    for domain, feed in core.feeds.items():
        sent = [*feed.executing, feed.cursor]
        is_ascending = feed.rewinding_to > 0 or all(first < second for first, second in pairwise(sent))
        require(is_ascending, "L1: outstanding requests ascend below the cursor", domain)
        require(feed.confirmed < feed.cursor, "L1: a domain confirms only what it was sent", domain)
        require(not (feed.executing and feed.reading), "R4: reads and ordered requests take turns", domain)
    for record in requests.records(prefix + 1):
        is_decided = record.stable_digest is not None and not record.is_skipped
        is_behind_consent = record.sequence >= requests.frozen_from
        require(
            not (is_decided and is_behind_consent), "L13: nothing is decided behind a pending skip", record.sequence
        )
        require(
            not record.is_complete or record.stable_digest in record.values, "L12: values are kept", record.sequence
        )
