"""The rules of domains: they hold for every correct domain, whatever faulty ones do."""

from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING

from replica_manager.core.cell.entries.images import IMAGE_REJECTED
from replica_manager.core.execution.feed import Feed
from replica_manager.core.execution.power import Power
from replica_manager.core.execution.tentative_feed import TentativeFeed
from replica_manager.protocol.identifiers import DomainId, server_of
from replica_manager.protocol.reasons import UNPROVEN
from replica_manager.protocol.roles import DomainRecord, Role
from tests.simulation.cell.checkers import Model
from tests.simulation.cell.history import KILLED_BY_READ, KILLED_BY_REQUEST, History
from tests.simulation.cell.nondeterminism import RewindingDomain
from tests.simulation.cell.rules import require
from tests.simulation.fake_domain import FakeDomain

if TYPE_CHECKING:
    from tests.simulation.cell.server import SimulatedServer


def _correct(servers: Iterable[SimulatedServer], history: History) -> Iterator[tuple[SimulatedServer, FakeDomain]]:
    """Yield every correct domain with its server."""
    for server in servers:
        for name, domain in server.domains.items():
            if name not in history.faulty:
                yield server, domain


def check_domains(servers: Iterable[SimulatedServer], history: History, model: Model) -> None:
    """The state of every correct domain is the fold of the stable updates before its cursor."""
    for server, domain in _correct(servers, history):
        feed = server.core.feeds.get(DomainId(domain.name))
        if feed is not None and feed.is_filled:
            rows, cursor = domain.rows, domain.cursor
            if isinstance(domain, RewindingDomain):  # what is tentative may differ
                cursor = min(cursor, feed.confirmed + 1)
                rows = domain.rows_before(cursor)
            require(rows == model.rows_before(cursor), "state", f"{domain.name} at {cursor}")


def check_only_updates(servers: Iterable[SimulatedServer], history: History) -> None:
    """A domain that was always passive executed nothing."""
    for server, domain in _correct(servers, history):
        record = server.core.cell.domains.get(DomainId(domain.name))
        if record is not None and record.role is Role.PASSIVE and not record.was_active:
            require(not domain.executed, "passive domains execute nothing", domain.name)


def check_points(servers: Iterable[SimulatedServer], history: History) -> None:
    """All correct domains had the same state at every checkpoint."""
    for server in servers:
        for point in range(1, server.core.cell.sequence + 1):
            digests = server.core.parts.board.digests(point) or {}
            correct = {name: digest for name, digest in digests.items() if name not in history.faulty}
            require(len(set(correct.values())) <= 1, "checkpoints agree", f"{point}: {digests}")


def check_no_accusation(history: History) -> None:
    """No correct domain is accused; a correct slow one may be suspected, and is replaced then."""
    for index, (server, kind, data) in enumerate(history.core_events):
        domain = data.get("domain", "")
        is_accusation = kind in ("vote_contradicts", "domain_misbehaved")
        is_conviction = kind == "role_changed" and str(data["reason"]).startswith("convicted")
        if is_accusation or is_conviction:
            was_faulty = domain in history.faulty or index < history.lied_until.get(domain, 0)
            require(was_faulty, "no conviction of a correct domain", f"server {server}: {kind} {data}")
        # Votes that differ, and too many faults, need a liar; too many, more than the bound allows.
        is_allowed = {
            "vote_diverged": bool(history.faulty) or data.get("sequence") in history.nondeterministic,
            "vote_exceeded": history.is_bound_exceeded,
            "state_vote_exceeded": history.is_bound_exceeded,
        }.get(kind, True)
        require(is_allowed, "no conviction of a correct domain", f"server {server}: {kind} {data}")


def check_retirement(servers: Iterable[SimulatedServer], history: History) -> None:
    """Whoever was caught in a lie does not serve any more."""
    caught = set()
    for _, kind, data in history.core_events:
        if kind in ("vote_contradicts", "domain_misbehaved"):
            caught.add(data["domain"])
        elif kind == "request_disputed":
            caught.update(history.faulty.keys() & data["dissenters"])
        elif kind in ("repair_began", "next_booting", "domain_ready"):
            # A name that the cell was never told of may be used again; and what was not ordered before the power went
            # is forgotten, so that a domain boots from its disk once more.
            caught.discard(data["domain"])
    for server in servers:
        for name in sorted(caught):
            record = server.core.cell.domains.get(DomainId(name))
            require(record is None or record.role is Role.RETIRED, "liars are retired", record)
            require(name not in server.domains, "liars are destroyed", f"{name} on server {server.number}")


def check_kept_without_proof(history: History) -> None:
    """Nobody is given up on suspicion alone: a suspected domain stays until another one has replaced it.

    A server that is to come back as somebody new has deleted its domains' disks.  If the power goes before its new
    identity is durable it comes back as who it was, and knows that they are gone.
    """
    # Nobody needs a fresh domain before it has its role.
    fresh = set(history.fresh)
    for server, kind, data in history.core_events:
        if kind != "role_changed" or data["domain"] in history.faulty or data["domain"] in history.ended:
            continue
        if data["role"] in (Role.ACTIVE.value, Role.PASSIVE.value):
            fresh.discard(data["domain"])
        elif data["role"] == Role.RETIRED.value:
            reason = str(data["reason"])
            is_replaced = reason.startswith(("replaced by", "server ", "it was handed", UNPROVEN))
            is_ordered = data["domain"] in history.retired_by_operator or reason == IMAGE_REJECTED
            is_allowed = is_replaced or is_ordered or data["domain"] in fresh
            require(is_allowed, "suspicion alone gives nobody up", f"server {server}: {data}")


def check_held(history: History) -> None:
    """A request that killed more domains than the bound allows is held before all are gone.

    An unordered read has no entry that could be held. It kills all domains only where all are active.
    """
    is_read = KILLED_BY_READ in history.faulty.values()
    require(bool(history.held) or is_read, "deadly requests are held", sorted(history.faulty))


def check_few_are_fed_what_kills(history: History, f: int) -> None:
    """Who steps in for those that a request has killed is not fed it, but for whoever has to show that it kills.

    Source: docs/internals/rules.md, L13.
    """
    changes = [data for _, kind, data in history.core_events if kind == "role_changed"]
    victims = {domain for domain, how in history.faulty.items() if how == KILLED_BY_REQUEST}
    ends = [data["sequence"] for data in changes if data["domain"] in victims and data["role"] == Role.RETIRED.value]
    late = {
        data["domain"]
        for data in changes
        if data["domain"] in victims and data["role"] == Role.ACTIVE.value and data["sequence"] > min(ends, default=0)
    }
    servers = {server_of(domain) for domain in victims - late}
    require(len(late) <= max(0, f + 1 - len(servers)), "deadly requests are held", f"{sorted(late)} met one too")


def check_log_is_kept(feeds: Iterable[Feed], through: int) -> None:
    """A log that is cut `through` a number has everything that a domain lacks which is being filled with a state.

    After a loss of power it could come back with that state and nothing else.
    """
    for feed in feeds:
        if feed.is_expecting and not feed.is_filled and feed.power is not Power.GONE:
            evidence = f"{feed.domain} at {feed.cursor}, cut through {through}"
            require(feed.cursor > through, "the log is kept for fresh domains", evidence)


def check_can_go_on(servers: Iterable[SimulatedServer], history: History) -> None:
    """The invariant that makes the cell live: each correct domain of a live server has voted on an open number, or can
    still execute it, or its server has the number stable.

    Source: docs/internals/rules.md, L1.
    """
    for server in servers:
        core = server.core
        for feed in core.feeds.values() if server.is_serving else ():
            if feed.power is Power.GONE or feed.role is Role.STARTING or feed.domain in history.faulty:
                continue
            came_back_at = server.linked_cursors.get(feed.domain, 0)
            for record in core.parts.requests.records(max(core.parts.buffer.prefix + 1, came_back_at)):
                is_ahead = feed.cursor <= record.sequence or record.sequence in feed.executing
                if isinstance(feed, TentativeFeed):
                    is_ahead |= any(one.answer.sequence == record.sequence for one in feed.tentative)
                is_stable = record.stable_digest is not None
                can_go_on = is_ahead or is_stable or feed.domain in record.votes
                require(can_go_on, "every domain can go on", f"{feed.domain} at {record.sequence}")


def present_voters(server: SimulatedServer) -> list[DomainRecord]:
    """Return the domains that can vote, as one server knows them."""
    cell = server.core.cell
    return [*cell.domains_in(Role.ACTIVE), *cell.domains_in(Role.PASSIVE)]
