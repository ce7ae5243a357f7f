"""Judges from one server's knowledge whether the cell can afford a drill, and whether anything else has failed."""

from collections.abc import Collection

from replica_manager.core.execution.power import Power
from replica_manager.core.manager import ManagerCore
from replica_manager.protocol.control_errors import RequestRefused
from replica_manager.protocol.drills import DrillOrder
from replica_manager.protocol.health import Effect, Health, Kind
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.reasons import REPLACED, display_reason
from replica_manager.protocol.roles import Role

_MEMBER_FAULTS = (Kind.LEFT_CELL, Kind.NO_QUORUM, Kind.SERVER_MISSING, Kind.WITNESS_MISSING, Kind.LINK_MISSING)
_REPLACED_PREFIX = REPLACED.partition("{")[0]


def require_ready(core: ManagerCore, health: Health, order: DrillOrder) -> None:
    """Check that the cell masks the fault that `order` asks for.

    Raises:
        RequestRefused: it may not, or the fault would go unnoticed.
    """
    mode, record = core.cell.mode, core.cell.table.present(order.domain)
    if mode.is_baseline:
        how = "restarts the server of a faulty domain" if mode.is_voting else "does not vote, and restarts servers"
        raise RequestRefused("refused", f'mode = "{mode.name}" cannot mask the fault: it {how}', 'use mode = "spare"')
    gap = redundancy_gap(core, health) or ("a checkpoint or export is in progress" if core.cell.open_point else "")
    if gap:
        raise RequestRefused("not_ready", f"a drill needs full redundancy, but {gap}", "see `spare status`")
    if record is None:
        raise RequestRefused("unknown_domain", f"the cell has no running domain {order.domain}", "see `spare replicas`")
    if record.role is Role.PASSIVE and order.kind != "crash":
        message = f"{order.domain} is passive: it is suspended and answers no request, so it cannot {order.kind}"
        raise RequestRefused("wrong_role", message, "name an active domain, or use `spare drill crash`")


def redundancy_gap(core: ManagerCore, health: Health) -> str:
    """Return why the cell does not have its full redundancy at rest; empty if it has."""
    cell = core.cell
    if health.state != "serving" or health.faults_tolerated_now < cell.f:
        texts = (one.text for one in health.conditions if one.effect is not Effect.WARNING)
        return next(texts, f"server {core.settings.server} is {health.state} and tolerates fewer than {cell.f} faults")
    if cell.roll_outs.current is not None:
        return "a roll-out is in progress"
    if cell.recoveries.current is not None:
        return "a recovery is in progress"
    if core.fresh_domain is not None or cell.domains_in(Role.STARTING):
        return "a repair is in progress"
    return next(iter(faulty_domains(core).values()), "")


def faulty_domains(core: ManagerCore, watched: Collection[DomainId] = ()) -> dict[DomainId, str]:
    """Describe each domain that shows a fault. A retired domain counts only if it is in `watched`."""
    found = {}
    for domain, record in core.cell.domains.items():
        feed = core.feeds.get(domain)
        if record.role is Role.RETIRED:
            if domain in watched and (record.suspicion or not record.reason.startswith(_REPLACED_PREFIX)):
                found[domain] = f"{domain} was retired: {display_reason(record.reason)}"
        elif record.suspicion:
            found[domain] = f"{domain} is suspected: {display_reason(record.suspicion)}"
        elif feed is not None and feed.power is Power.GONE and record.role is not Role.STARTING:
            found[domain] = f"{domain} has stopped"
        elif is_dissenter(core, domain):
            found[domain] = f"{domain} was outvoted and awaits its replacement"
    return found


def other_fault(core: ManagerCore, health: Health, others: Collection[DomainId]) -> str:
    """Describe a fault of a member, a link, or one of the domains `others`; empty if there is none."""
    members = (one.text for one in health.conditions if one.kind in _MEMBER_FAULTS)
    domains = (text for domain, text in faulty_domains(core, others).items() if domain in others)
    return next(members, "") or next(domains, "")


def is_dissenter(core: ManagerCore, domain: DomainId) -> bool:
    """Whether a domain was outvoted under best-effort determinism, and is not suspected yet."""
    return core.dissent_wait_ms(domain, 0) is not None
