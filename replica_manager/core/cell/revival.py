"""Domains that merely ended, and how the cell gets them back.  Part of the cell state from protocol version 3 on.

A domain that ends is retired, but remains *revivable* until the cell has enough copies without it (`copies`).  As long
as any domain is revivable, `durable_all` stands still, so no server cuts its log above that domain's disk.  Every
restart of the cell boots revivable domains too.  When too few domains are left, the servers restart by themselves:

1. `RebootWanted` makes every live server stop answering clients.
2. Each orders `Paused` with the highest number that it may have answered.  The restart erases that knowledge.
3. Each starts again from its log, and the restart goes on as after a power cut (`restart_entries`).

Source: `docs/decisions/0030-keeping-state.md`.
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
    """Return the entry for a domain that has merely ended, while it executed the requests from `at` to `through`."""
    if is_reviving(cell):
        return Ended(domain, reason, cell.sequence, at, through)
    return Stopped(domain, reason, cell.sequence, at)


def note_ended(cell: CellState, record: DomainRecord, position: int) -> None:
    """An active or passive domain has ended without being proven faulty."""
    if record.role is not Role.STARTING:
        cell.revival.ended[record.domain] = cell.revival.ended.get(record.domain, End(0))._replace(position=position)


def revivable(cell: CellState) -> list[DomainRecord]:
    """Return the domains that a restart would boot again: on each server the newest ones, for its vacant places."""
    ended = [cell.domains[domain] for domain in cell.revival.ended if _is_revivable(cell, domain)]
    trusted = _newest(cell, [record for record in ended if _has_trusted_image(cell, record)])
    # Where one vote suffices, an image that was rolled back or has proven nothing would decide alone.
    is_enough = len(copies(cell)) + len(trusted) >= copies_needed(cell) or cell.threshold == 1
    return trusted if is_enough else _newest(cell, ended)


def stays_without_domains(cell: CellState, server: int) -> bool:
    """Whether a live server has no domain, and replaces its domains in the cell instead of leaving it.

    A departure gives up the server's revivable domains and its acceptor.  It helps only if the others cannot reach `T`.
    """
    if not is_reviving(cell) or not cell.is_live(server) or any(record.server == server for record in copies(cell)):
        return False
    if departure_helps(cell):
        return False
    ended = revivable(cell)
    return len(copies(cell)) + len(ended) >= cell.threshold or any(record.server == server for record in ended)


def departure_helps(cell: CellState) -> bool:
    """Whether the domains that are left can answer again once a server without domains has left, and only then."""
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
    """Forget domains that are not needed any more, or can never come back."""
    revival = cell.revival
    if revival.ended and cell.restarting is None and not revival.wanted_at:
        needed = () if has_enough_copies(cell) else revival.ended.items()
        revival.ended = {domain: end for domain, end in needed if _is_revivable(cell, domain)}


def apply_reboot(cell: CellState, sequence: int, server: int, entry: RebootWanted | Paused) -> tuple[Effect, ...]:
    """The servers agree to restart.  Each acts on the resulting state, so there are no effects."""
    revival = cell.revival
    if isinstance(entry, Paused):
        if entry.wanted_at == revival.wanted_at:
            revival.paused[server] = entry.answered_through
    elif not revival.wanted_at and cell.restarting is None and not cell.is_overtaken(entry.seen) and revivable(cell):
        revival.wanted_at, revival.attempt = sequence, entry.attempt
    return ()


def revive(cell: CellState, sequence: int) -> list[Effect]:
    """A restart begins: revivable domains are passive again, and are waited for like all others."""
    revival = cell.revival
    if cell.restarting is None:  # else the interrupted restart has done this, and nothing was answered since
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
