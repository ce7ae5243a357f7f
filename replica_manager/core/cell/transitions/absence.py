"""Transitions that decide with which disks a server that has left may resume.

To *resume* is to boot domains from the former disks and fetch the missed updates, instead of loading a snapshot. The
server's *absence* is the record that allows this.

    Event                                                       The server's absence
    ----------------------------------------------------------  ----------------------------------
    the server leaves                                           lists the disks of its replicas
    `Resuming` names one of these disks                         stays; the new domain is starting
    the server joins                                            ends
    one of these replicas is accused                            is revoked
    a request from before the latest departure is skipped       is revoked
    a proactive recovery or a cell restart begins               is revoked

A domain that resumes is its former domain under a new name. If that was faulty, so is this one, and it is still the
same single fault. Resuming is therefore safe unless the disk of a *correct* domain can be wrong, or the cell has since
counted on the former domain being gone. The last three rows are those cases:

- A domain that is proven faulty ends its fault by being replaced, and the next fault may follow.
- A correct domain may have executed the skipped request, and its server was not there to say so. Or it has received
  the update from a peer that has left since.
- A recovery promises to replace domains on every server. A restart may have lost the end of the log (`--without`,
  `--accept-loss`), so that the disks hold requests whose positions now belong to other entries.

Source: docs/internals/rules.md, L15: a returning server resumes with its own disks.
"""

import re

from replica_manager.core.cell.effects import Effect, RepairRefused
from replica_manager.core.cell.entries import Resuming
from replica_manager.core.cell.state import Absence, CellState, release_point
from replica_manager.protocol.identifiers import DomainId, server_of
from replica_manager.protocol.image_sets import images_in
from replica_manager.protocol.reasons import RESUMING, RESUMPTION_REVOKED, VOTE_TIMED_OUT
from replica_manager.protocol.roles import DomainRecord, Role
from replica_manager.protocol.version import RESUMPTION_SINCE

_MISSED_VOTE = re.compile(VOTE_TIMED_OUT.format(sequence=r"\d+"))


def has_resumption(cell: CellState) -> bool:
    """Whether servers of this cell can resume. The baseline modes have no updates with which to catch up."""
    return cell.version >= RESUMPTION_SINCE and cell.mode.has_passive_replicas


def begin_absence(cell: CellState, sequence: int, server: int) -> None:
    """List the disks of a server that is leaving. Call this before its domains are retired."""
    recovery = cell.recoveries.current
    if not has_resumption(cell) or cell.restarting is not None or (recovery is not None and recovery.place is None):
        return
    replicas = list(filter(_is_unaccused_replica, cell.domains_of(server)))
    # If the server has more replicas than roles, suspected ones and those that were active are tried last.
    surplus = sorted(replicas, key=lambda replica: (bool(replica.suspicion), replica.was_active))[
        len(cell.mode.first_roles) :
    ]
    # The first one becomes active, so a replica that has never executed a request can stay passive.
    replicas.sort(key=lambda replica: (replica in surplus, not replica.was_active))
    if replicas:
        cell.absences[server] = Absence(sequence, tuple(record.domain for record in replicas))


def _is_unaccused_replica(record: DomainRecord) -> bool:
    """A missed vote is no accusation here: the domains of a crashed server miss votes until it is removed."""
    is_accused = bool(record.suspicion) and not _MISSED_VOTE.fullmatch(record.suspicion)
    return record.role in (Role.ACTIVE, Role.PASSIVE) and not is_accused


def resumable(cell: CellState, server: int) -> list[DomainId]:
    """Return the former domains with whose disks a server may resume now. They run the image that it should use."""
    absence, image = cell.absences.get(server), cell.roll_outs.settled.get(server, "")
    disks = () if absence is None else absence.disks
    return [
        domain
        for domain in disks
        if domain in cell.domains and cell.domains[domain].image in (images_in(image) or [""])
    ]


def apply_resuming(cell: CellState, sequence: int, entry: Resuming) -> tuple[Effect, ...]:
    """Add a starting domain that continues a former one, whose image, origin and exposure to requests it inherits."""
    name, former = DomainId(entry.domain), DomainId(entry.former)
    if former not in resumable(cell, server_of(name)) or name in cell.domains or not cell.table.may_begin([name]):
        return (RepairRefused((name,)),)
    record = cell.domains[former]
    effects = tuple(
        cell.table.begin([name], RESUMING.format(domain=former), sequence, record.image, entry.state_format)
    )
    if former in cell.table.origins:
        cell.table.origins[name] = cell.table.origins[former]
    if record.was_active:
        cell.table.note_executing(cell.domains[name])
    return effects


def revoke_for_accusation(cell: CellState, sequence: int, domain: str) -> list[Effect]:
    """Revoke the absence that lists a domain, because an entry has accused or retired it after its server left."""
    return _revoke(cell, sequence, [server for server, absence in cell.absences.items() if domain in absence.disks])


def revoke_for_skip(cell: CellState, sequence: int, skipped: int) -> list[Effect]:
    """Revoke every absence if a server may have executed a skipped request, or sent its update, before it left."""
    return revoke_all(cell, sequence) if skipped <= cell.revival.doubtful_through else []


def revoke_all(cell: CellState, sequence: int) -> list[Effect]:
    """Revoke every absence."""
    return _revoke(cell, sequence, list(cell.absences))


def _revoke(cell: CellState, sequence: int, servers: list[int]) -> list[Effect]:
    """Make these servers return from snapshots, and retire the domains that have already booted from their disks."""
    effects: list[Effect] = []
    for server in sorted(servers):
        reasons = [RESUMING.format(domain=former) for former in cell.absences.pop(server).disks]
        for record in cell.domains_of(server):
            if record.reason in reasons:
                effects.append(cell.table.change(record, Role.RETIRED, RESUMPTION_REVOKED, sequence))
                effects += release_point(cell, record.domain)
    return effects
