"""When a cell is at rest: everything stable everywhere, redundancy whole, nothing kept that nobody needs."""

from collections.abc import Container, Sequence
from typing import TYPE_CHECKING

from agreement.changes import Change, Entry
from agreement.paxos.node import Node
from replica_manager.core.cell.entries import Progress, Stopped, Suspected, decode_entry
from replica_manager.core.cell.transitions.clones import lasting_twins
from replica_manager.core.execution.feed import Feed
from replica_manager.core.execution.power import Power
from replica_manager.core.faults.role_plan import plan_roles
from replica_manager.core.manager import ManagerCore
from replica_manager.core.recovery.fresh_domain import lacks_image
from replica_manager.protocol.member_state import MemberState
from replica_manager.protocol.roles import Role
from tests.simulation.cell.options import Options
from tests.simulation.cell.reads import is_idle
from tests.simulation.cell.rules import require

if TYPE_CHECKING:
    from tests.simulation.cell.server import SimulatedServer


def unrest(server: SimulatedServer, options: Options) -> str | None:
    """Return what a server still has to do or to drop once nothing goes wrong any more; None: nothing.

    Everything is stable everywhere, whatever became of a server's own domains; every checkpoint has ended; nothing is
    kept but what the sleeper waits for.  Memory without bound is found here.
    """
    core = server.core
    update_limit = options.refresh_updates_max + 1
    values = sum(len(record.values) for record in core.parts.requests.records(1))
    unordered = server.agreement.undelivered_count if isinstance(server.agreement, Node) else 0
    is_complete = len(core.cell.live_servers) == core.cell.mode.server_count
    can_rebuild = is_complete or core.clean_disks._is_calm()
    is_lowest = server.number == min(core.cell.live_servers)
    found = {
        f"it is still {core.member_state.value}": core.member_state is not MemberState.SERVING,
        f"{unordered} own entries are not ordered": unordered > 0,
        f"stable up to {core.parts.buffer.prefix} of {core.parts.requests.last}": core.parts.buffer.prefix
        < core.parts.requests.last,
        f"checkpoint {core.cell.open_point} is open": core.cell.open_point > 0,
        "an export is under way": core.parts.export.is_under_way,
        "a clean disk is being written": core.clean_disks.job is not None or core.clean_disks.is_rebuilding,
        "a clean disk is missing": core.clean_disks.is_wanted and can_rebuild and core.clean_disks.due() != {},
        "two domains are twins": bool(lasting_twins(core.cell, server.number)),
        "a fresh domain is under way": core.parts.need.fresh is not None,
        "a recovery is under way": core.cell.recoveries.current is not None,
        # One that has left out a server is repeated only when all servers are back.
        "a recovery is owed": core.cell.recoveries.debt > 0 and is_complete,
        # A roll-out has kept it back, or who orders it has come back just now and counts more updates than the others.
        "a recovery is due": is_lowest and core.parts.recovery.is_due(server.world.now_ms),
        "a dissenter is to be replaced": core.parts.settling is not None
        and bool(core.parts.settling.disputes.dissents),
        "the version is to be raised": core.parts.upgrade.is_due,
        # It waits while a server is away, if no fault is tolerated then.
        "a roll-out is under way": core.cell.roll_outs.current is not None and core.cell.f_prime > 0,
        f"{core.parts.admission.waiting_count} clients wait": core.parts.admission.waiting_count > 0,
        "an unordered read is open": not is_idle(core),
        f"{core.parts.voter.early_vote_count} votes wait for their entry": core.parts.voter.early_vote_count > 0,
        "updates are kept for nobody": not core.cell.absences and _has_needless_backlog(core),
        f"{values} values are kept": values > 0,
        f"{core.parts.buffer.entry_count} updates are kept": core.parts.buffer.entry_count > update_limit,
    }
    found |= {f"{what} of {feed.domain} is owed": True for feed in core.feeds.values() for what in _owed(feed)}
    lacking = next((what for what, holds in found.items() if holds), None)
    return lacking or missing_redundancy(core)


def _has_needless_backlog(core: ManagerCore) -> bool:
    """Whether the backlog has an update, or a whole segment of them, that is on all disks."""
    updates = core.parts.backlog.updates
    return updates.waiting_count(core.cell.durable_all + 1) < updates.entry_count


def _owed(feed: Feed) -> list[str]:
    """Return what a domain was handed and has not answered: a silent one must not serve at the end.

    One that was given up is owed its end by the hypervisor, which takes its time.
    """
    if feed.power is Power.GONE:
        return ["the end"]
    owed = {
        "an answer": bool(feed.executing),
        "a read": bool(feed.reads or feed.reading or feed.detached or feed.reading_bytes),
        "a confirmation": feed.applying_up_to > 0,
        "a rewind": feed.rewinding_to > 0,
        "a sync": feed.is_syncing,
        "a state": feed.state_point > 0,
    }
    return [what for what, holds in owed.items() if holds]


def missing_redundancy(core: ManagerCore) -> str | None:
    """Return what is not as it should be among the domains; None: redundancy is whole.

    `T` domains are active, and as many more as are wanted, every live server has a sleeper that can be relied on, and
    nobody is suspected or half made.
    """
    cell, extra = core.cell, core.settings.faults.extra_active
    active = cell.domains_in(Role.ACTIVE)
    if not cell.mode.has_passive_replicas:
        # Suspicion has no consequence there: nobody could step in.
        lacking = set(cell.live_servers) ^ {record.server for record in active}
        return f"servers {sorted(lacking)} have no active domain" if lacking else None
    if core.keeps_server:
        extra = max(extra, 2 * len(cell.live_servers) - cell.threshold)
    if len(active) != cell.threshold + extra:
        return f"{[record.domain for record in active]} are active, {cell.threshold + extra} wanted"
    # What a server left behind that was about to join is given up when it comes again.
    starting = [record for record in cell.domains_in(Role.STARTING) if record.server in cell.live_servers]
    present = (*active, *cell.domains_in(Role.PASSIVE), *starting)
    for record in present:
        if record.suspicion or record.role is Role.STARTING:
            return f"{record.domain} is {record.role.value}, suspected: {record.suspicion or 'no'}"
    for server in cell.live_servers:
        if core.keeps_server and sum(record.server == server for record in active) < 2:
            return f"server {server} has fewer than two active domains"
        if not core.keeps_server and not any(record.is_clean_passive for record in cell.domains_of(server)):
            return f"server {server} has no clean sleeper"
    if lacking_image := [server for server in cell.live_servers if lacks_image(cell, server)]:
        return f"servers {lacking_image} lack one of their images"
    step = plan_roles(active, cell.domains_in(Role.PASSIVE), cell.threshold, extra, None)
    return None if step is None else f"{step} is still to be done"


def check_rest(servers: Sequence[SimulatedServer], lost: Container[int], options: Options) -> None:
    """Every server that did not crash for good is in the cell, and comes to rest."""
    for server in servers:
        if server.number not in lost:
            what = unrest(server, options) if server.is_up else "it does not run"
            require(what is None, "rest", f"server {server.number}: {what}")
            expected = {one.number for one in servers if one.number not in lost}
            require(set(server.core.cell.live_servers) == expected, "rest", f"live: {server.core.cell.live_servers}")


def notices_a_fault(ordered: Sequence[Entry | Change], faulty: Container[str]) -> bool:
    """Whether a faulty domain was reported. Its fault may show only at the periodic sync after the last request."""
    return any(isinstance(entry, Suspected | Stopped) and entry.domain in faulty for entry in _acts(ordered))


def check_quiet(sent: int, ordered: Sequence[Entry | Change]) -> None:
    """An idle cell sends only agreement's heartbeats, and orders nothing but a last report of progress."""
    require(sent == 0, "quiet", f"{sent} messages between managers with nothing to do")
    require(not _acts(ordered), "quiet", f"ordered with nothing to do: {_acts(ordered)[:3]}")


def _acts(ordered: Sequence[Entry | Change]) -> list[object]:
    entries = [decode_entry(entry.payload) if isinstance(entry, Entry) else entry for entry in ordered]
    return [entry for entry in entries if not isinstance(entry, Progress)]
