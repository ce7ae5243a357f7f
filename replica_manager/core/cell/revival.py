"""How the cell boots crashed domains again from their disks, from protocol version 3 on.

A domain that crashes is retired, but stays *revivable* until the cell has enough copies without it (`copies`). While
any domain is revivable, `durable_all` does not advance, so no server truncates log entries that its disk lacks. Every
cell restart also boots the revivable domains. When too few domains are left, the servers restart by themselves:

1. `RebootWanted` makes every live server stop answering clients.
2. Each server proposes `Paused` with the highest sequence number that it may have answered, because it will no longer
   know this after the restart.
3. Each server restarts from its log, and the cell continues as after a power failure (`transitions.restart`).

Source: docs/decisions.md, 0030.
"""

from replica_manager.core.cell.copies import copies, copies_needed, has_enough_copies, threshold_after_departure
from replica_manager.core.cell.effects import Effect
from replica_manager.core.cell.ended_domains import End
from replica_manager.core.cell.entries import Ended, Paused, RebootWanted, Stopped
from replica_manager.core.cell.state import CellState, is_reviving
from replica_manager.protocol.identifiers import DomainId, generation_of
from replica_manager.protocol.reasons import BOOTED_AGAIN, IMAGE_UNWANTED
from replica_manager.protocol.roles import DomainRecord, Role


def end_entry(cell: CellState, domain: DomainId, reason: str, at: int = 0, through: int = 0) -> Stopped:
    """Return the entry that reports a domain's crash while it was executing the requests from `at` to `through`."""
    if is_reviving(cell):
        return Ended(domain, reason, cell.sequence, at, through)
    return Stopped(domain, reason, cell.sequence, at)


def note_ended(cell: CellState, record: DomainRecord, position: int) -> None:
    """Record a crashed domain as revivable, unless it was still starting."""
    if record.role is not Role.STARTING:
        cell.revival.ended[record.domain] = cell.revival.ended.get(record.domain, End(0))._replace(position=position)


def revivable(cell: CellState) -> list[DomainRecord]:
    """Return the domains that a restart would boot again: the most recently retired ones, for each vacant place."""
    ended = [cell.domains[domain] for domain in cell.revival.ended if _is_revivable(cell, domain)]
    trusted = _newest(cell, [record for record in ended if _has_trusted_image(cell, record)])
    # An image that was rolled back or is not yet validated is used only if the others are too few, and never when one
    # vote suffices, because it would then decide alone.
    is_enough = len(copies(cell)) + len(trusted) >= copies_needed(cell) or cell.threshold == 1
    return trusted if is_enough else _newest(cell, ended)


def stays_without_domains(cell: CellState, server: int) -> bool:
    """Whether a live server that has no domain should boot replacements instead of leaving the cell.

    Leaving would discard the server's revivable domains and its acceptor. It helps only if the other servers cannot
    reach `T` without it.
    """
    if not is_reviving(cell) or not cell.is_live(server) or any(record.server == server for record in copies(cell)):
        return False
    if departure_helps(cell):
        return False
    ended = revivable(cell)
    return len(copies(cell)) + len(ended) >= cell.threshold or any(record.server == server for record in ended)


def departure_helps(cell: CellState) -> bool:
    """Whether the remaining domains are too few to answer now, but enough once a server without domains has left."""
    present = copies(cell)
    has_empty = not set(cell.live_servers) <= {record.server for record in present}
    return has_empty and threshold_after_departure(cell) <= len(present) < cell.threshold


def _newest(cell: CellState, ended: list[DomainRecord]) -> list[DomainRecord]:
    chosen: list[DomainRecord] = []
    for server in cell.live_servers if ended else ():
        vacant = len(cell.mode.first_roles) - sum(record.server == server for record in copies(cell))
        own = [record for record in ended if record.server == server]
        chosen += sorted(own, key=lambda record: (-record.since, generation_of(record.domain)))[: max(0, vacant)]
    return chosen


def _is_revivable(cell: CellState, domain: DomainId) -> bool:
    record = cell.domains[domain]
    return record.role is Role.RETIRED and record.is_counted and record.since == cell.revival.ended[domain].position


def _has_trusted_image(cell: CellState, record: DomainRecord) -> bool:
    current = cell.roll_outs.current
    former = None if current is None else current.former.get(record.server)
    return record.image in ("", cell.roll_outs.settled.get(record.server, record.image), former)


def release_ended(cell: CellState) -> None:
    """Forget the crashed domains that are no longer needed, or can never come back."""
    revival = cell.revival
    if revival.ended and cell.restarting is None and not revival.wanted_at:
        needed = () if has_enough_copies(cell) else revival.ended.items()
        revival.ended = {domain: end for domain, end in needed if _is_revivable(cell, domain)}


def apply_reboot(cell: CellState, sequence: int, server: int, entry: RebootWanted | Paused) -> tuple[Effect, ...]:
    """Record the servers' agreement to restart. There are no effects, because each server acts on the resulting
    state.
    """
    revival = cell.revival
    if isinstance(entry, Paused):
        if entry.wanted_at == revival.wanted_at:
            revival.paused[server] = entry.answered_through
    elif not revival.wanted_at and cell.restarting is None and not cell.is_overtaken(entry.seen) and revivable(cell):
        revival.wanted_at, revival.attempt = sequence, entry.attempt
    return ()


def revive(cell: CellState, sequence: int) -> list[Effect]:
    """At the start of a restart, make the revivable domains passive again, so that the restart waits for them too."""
    revival = cell.revival
    if cell.restarting is None:  # else the interrupted restart did this, and no client was answered since
        answered = [revival.paused.get(server, sequence) for server in cell.live_servers]
        revival.doubtful_through = max(revival.doubtful_through, *answered)
        revival.attempt = revival.attempt if revival.wanted_at else 0
    revival.wanted_at, revival.paused = 0, {}
    effects: list[Effect] = []
    for record in revivable(cell):
        effects.append(cell.table.change(record, Role.PASSIVE, BOOTED_AGAIN, sequence))
        if not record.suspicion and not _has_trusted_image(cell, record):
            effects.append(cell.table.suspect(cell.domains[record.domain], IMAGE_UNWANTED))
    return effects
