"""Derives a server's `Health` from a record of plain facts. `judge` is the only place that decides it."""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from itertools import combinations

from agreement.identifiers import MemberId
from replica_manager.protocol.health import (
    AWAITS_KEPT_SERVER,
    SERVES,
    UNAPPLIED_UPDATE,
    Condition,
    Effect,
    Health,
    Kind,
)
from replica_manager.protocol.identifiers import member_name
from replica_manager.protocol.maintenance import in_maintenance
from replica_manager.protocol.member_state import MemberState
from replica_manager.protocol.modes import Mode
from replica_manager.protocol.version import NEWEST_VERSION


@dataclass(frozen=True, slots=True, kw_only=True)
class Facts:
    """What one server knows at one moment. The defaults describe a healthy server."""

    own: MemberId
    mode: Mode
    member_state: MemberState = MemberState.SERVING
    is_starting: bool = False
    """Whether its first domains are booting, its ports are not open yet, or it has never known a leader."""
    has_left: bool = False

    servers: tuple[int, ...]
    """The servers that have not left the cell."""
    witness_count: int
    hears: Mapping[MemberId, frozenset[MemberId]]
    """Member → the members that it hears. Known for this server and for the members that report their links."""
    unable: frozenset[MemberId] = frozenset()
    """Members that are reachable but cannot vote, because they are rejoining or have lost their log."""
    leader: MemberId | None
    is_cut_off: bool = False
    """See `Node.is_cut_off`."""

    threshold: int
    active_count: int
    clean_domains: Mapping[int, int]
    """Number of unsuspected active and passive domains on each server."""
    lacking: tuple[int, ...] = ()
    """Servers without a clean passive domain; in a baseline mode, without a clean active one."""
    without_server: tuple[str, ...] = ()
    """The domains that are not known to have the service's kept server."""
    is_reboot_pending: bool = False
    has_unapplied_update: bool = False

    held_request: int = 0
    """The quarantined request for which all later ones wait; 0: none."""
    undecided_request: int = 0
    """The oldest open request, if the votes on it differ; 0: none."""
    is_stalled: bool = False
    """Whether requests have waited, or the intake has been full, for `unanswered_ms` without any reply."""
    is_restarting_server: bool = False
    """Whether a kept server is stopping or starting, which may take longer than that."""
    slow_request: Condition | None = None
    """The judgement of `SlowRequestWatch`."""
    is_intake_full: bool = False
    is_intake_paused: bool = False
    maintenance: frozenset[MemberId] = frozenset()
    """The members that are away for planned work, perhaps including this server."""
    is_stopping: bool = False
    """Whether this server refuses new requests because it is about to stop."""

    version: int = NEWEST_VERSION
    version_max: int = NEWEST_VERSION
    """This server's `max_protocol_version`."""
    emulation_reason: str = ""
    """Why guests are emulated although KVM was preferred; empty if they are not."""
    host_warnings: tuple[str, ...] = ()
    """The hypervisor driver's warnings about features that this host does not provide for its domains."""
    clock_conditions: tuple[Condition, ...] = ()
    """The warnings of `clocks.ClockWatch`."""
    awaited_servers: tuple[int, ...] = ()
    """The servers that this one does not hear, if they have the last copies of the state (D3)."""


def judge(facts: Facts) -> Health:
    """Return the health of the server that knows `facts`."""
    warnings = facts.clock_conditions + tuple(Condition(Effect.WARNING, *warning) for warning in _warnings(facts))
    unapplied = (UNAPPLIED_UPDATE,) if facts.has_unapplied_update else ()
    if facts.member_state is not MemberState.SERVING:
        return Health(facts.member_state.value, 0, unapplied + warnings)
    network = _Network(facts)
    gaps = unapplied + tuple(Condition(Effect.DEGRADED, *gap) for gap in _gaps(facts, network))
    gaps += tuple(map(in_maintenance, sorted(facts.maintenance)))
    if facts.is_starting and not facts.has_left:
        return Health("starting", 0, gaps + warnings)
    stops = tuple(Condition(Effect.NOT_SERVING, *stop) for stop in _stops(facts, network))
    if facts.is_restarting_server and {stop.kind for stop in stops} == {Kind.REQUESTS_STALLED}:
        return Health("starting", 0, gaps + warnings)
    if stops:
        return Health("not_serving", 0, stops + gaps + warnings)
    tolerated = min(_tolerated_by_agreement(facts, network), _tolerated_by_domains(facts, network))
    return Health("degraded" if gaps else "serving", tolerated, gaps + warnings)


def is_back(facts: Facts) -> bool:
    """Return whether a server that was away serves again, and no other server still stands in for it."""
    return judge(facts).state in SERVES and not any(_stands_in(facts, server) for server in facts.lacking)


def _stands_in(facts: Facts, server: int) -> bool:
    """Whether a server lacks a passive replica only because it has activated it, as after another one's departure."""
    return facts.clean_domains.get(server, 0) >= len(facts.mode.first_roles)


class _Network:
    """Which members are reachable, and which pairs of them have a working link."""

    def __init__(self, facts: Facts) -> None:
        self._facts = facts
        self.servers = [MemberId.server(number) for number in facts.servers]
        self.witnesses = [MemberId.witness(number) for number in range(facts.witness_count)]
        self._voters = self.servers + self.witnesses[: len(self.servers) - 1]
        heard = {facts.own}.union(*(members for hearer, members in facts.hears.items() if hearer.is_server))
        self.present = [
            member for member in self.servers + self.witnesses if member in heard and member not in facts.unable
        ]

    def is_linked(self, one: MemberId, other: MemberId) -> bool:
        """Use the report of this server if it is one end, else that of either end. With no report, assume a link."""
        for end in sorted((one, other), key=lambda member: (member != self._facts.own, member)):
            if end in self._facts.hears:
                return (other if end == one else one) in self._facts.hears[end]
        return True

    def spare_votes(self, server: MemberId) -> int:
        """Return how many more voters `server` reaches than a quorum needs."""
        voters = (voter for voter in self._voters if voter in self.present)
        return sum(voter == server or self.is_linked(server, voter) for voter in voters) - len(self.servers)


def _stops(facts: Facts, network: _Network) -> Iterator[tuple[Kind, str]]:
    """Yield each reason why this server cannot answer clients."""
    own = member_name(facts.own)
    leader = facts.leader
    if leader is not None and leader != facts.own and not network.is_linked(facts.own, leader):
        leader = None
    if facts.has_left:
        yield Kind.LEFT_CELL, f"{own} has been removed from the cell"
    elif facts.is_cut_off or network.spare_votes(leader or facts.own) < 0:
        yield Kind.NO_QUORUM, f"{own} cannot reach a quorum of servers and witnesses"
    elif leader is None:
        yield Kind.NO_LEADER, f"{own} cannot reach a leader"
    if facts.awaited_servers:
        awaited = " and ".join(f"server {server}" for server in facts.awaited_servers)
        yield Kind.TOO_FEW_DOMAINS, f"waiting for {awaited}, since the others have too few domains"
    elif facts.active_count < facts.threshold:
        yield Kind.TOO_FEW_DOMAINS, f"a reply needs {facts.threshold} active domains, the cell has {facts.active_count}"
    if facts.is_reboot_pending:
        yield Kind.REBOOT_PENDING, "the cell is about to restart in order to boot its stopped domains from their disks"
    if facts.held_request:
        yield (
            Kind.REQUEST_HELD,
            f"request {facts.held_request} is held (quarantined), and all later requests wait for it",
        )
    elif facts.is_stalled and facts.is_intake_full:
        yield Kind.INTAKE_FULL, f"{own} refuses requests: a limit on queued requests or updates has been reached"
    elif (slow := facts.slow_request) is not None and slow.effect is Effect.NOT_SERVING:
        yield slow.kind, slow.text
    elif facts.is_stalled:
        yield Kind.REQUESTS_STALLED, f"requests are waiting at {own}, and none was answered within unanswered_ms"
    if facts.is_intake_paused:
        yield (
            Kind.INTAKE_PAUSED,
            f"{own} refuses requests because of `spare service upgrade` or `spare standby promote`",
        )
    if facts.is_stopping:
        yield Kind.STOPPING, f"{own} refuses requests: it is stopping"


def _gaps(facts: Facts, network: _Network) -> Iterator[tuple[Kind, str]]:
    """Yield what the cell lacks, apart from what the maintenance of its members explains (Q4)."""
    planned = facts.maintenance
    for member in [*map(MemberId.server, range(facts.mode.server_count)), *network.witnesses]:
        if member not in network.present and member not in planned:
            kind = Kind.SERVER_MISSING if member.is_server else Kind.WITNESS_MISSING
            yield kind, f"{member_name(member)} {_absence(facts, member)}"
    for one, other in combinations(network.present, 2):
        if not network.is_linked(one, other) and planned.isdisjoint((one, other)):
            yield Kind.LINK_MISSING, f"{member_name(other)} has no link to {member_name(one)}"
    role = "passive" if facts.mode.has_passive_replicas else "active"
    for server in facts.servers:
        if _stands_in(facts, server) and any(member.is_server for member in planned):
            continue
        if server in facts.lacking:
            yield Kind.REPLICA_MISSING, f"server {server} has no clean {role} replica"
        elif facts.clean_domains.get(server, 0) < len(facts.mode.first_roles):
            yield Kind.REPLICA_MISSING, f"server {server} has no clean active replica"
    for domain in facts.without_server:
        yield Kind.REPLICA_MISSING, f"{domain} {AWAITS_KEPT_SERVER}"
    if (slow := facts.slow_request) is not None and slow.effect is Effect.DEGRADED:
        yield slow.kind, slow.text
    if facts.undecided_request:
        yield Kind.REQUEST_UNDECIDED, f"the votes on request {facts.undecided_request} differ"


def _absence(facts: Facts, member: MemberId) -> str:
    if member.is_server and member.number not in facts.servers:
        return "has left the cell"
    return "is rejoining or has lost its log, and cannot vote yet" if member in facts.unable else "does not answer"


def _warnings(facts: Facts) -> Iterator[tuple[Kind, str]]:
    own = member_name(facts.own)
    if facts.version < NEWEST_VERSION:
        is_configured = facts.version_max <= facts.version
        cause = (
            "max_protocol_version limits it" if is_configured else "not every member is known to support a newer one"
        )
        yield Kind.VERSION_HELD_BACK, f"the cell uses protocol version {facts.version}, not {NEWEST_VERSION}: {cause}"
    if facts.emulation_reason:
        yield Kind.EMULATION, f"{own} emulates its guests, which is much slower: {facts.emulation_reason}"
    for warning in facts.host_warnings:
        yield Kind.HOST_WARNING, f"on {own}, {warning}"


def _tolerated_by_agreement(facts: Facts, network: _Network) -> int:
    """Return how many more members may fail before agreement stops.

    Any server may have to lead, so the one with the fewest links counts. With fencing, one server is enough.
    """
    servers = [member for member in network.present if member.is_server]
    if not facts.witness_count:
        return max(0, len(servers) - 1)
    return max(0, min(map(network.spare_votes, servers), default=0))


def _tolerated_by_domains(facts: Facts, network: _Network) -> int:
    """Return how many faults, in any mix of server crashes and domain faults, leave enough clean domains to vote."""
    mode = facts.mode
    counts = sorted(
        (facts.clean_domains.get(member.number, 0) for member in network.present if member.is_server), reverse=True
    )
    f_prime = mode.f - (mode.server_count - len(facts.servers))
    silent = len(facts.servers) - len(counts)
    # With witnesses, a crashed server leaves without being fenced, which raises the threshold by one.
    is_unfenced = facts.witness_count > 0 or facts.threshold > f_prime + 1

    def survives(crashes: int, domain_faults: int) -> bool:
        gone = silent + crashes
        needed = mode.threshold(f_prime - gone, has_unfenced_departure=is_unfenced) if gone else facts.threshold
        return sum(counts[crashes:]) - domain_faults >= needed

    # Try the highest number of faults first. The crashes hit the servers with the most clean domains.
    counted = range(f_prime - silent, 0, -1)
    return next((n for n in counted if all(survives(crashes, n - crashes) for crashes in range(n + 1))), 0)
