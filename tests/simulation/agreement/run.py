"""One seed: a safety phase in which anything may happen, then a liveness phase in which everything must finish."""

import random
from dataclasses import dataclass

from agreement.identifiers import MemberId
from agreement.paxos.messages import ServerJoined, ServerLeft, WitnessReplaced
from agreement.paxos.node import Node
from tests.simulation.agreement.checkers import Violation
from tests.simulation.agreement.cluster import Cluster
from tests.simulation.agreement.faults import Faults, Operator
from tests.simulation.agreement.options import Options

LIVENESS_MS = 120_000
"""After the last fault everything must be done within this time."""
AFTERMATH_MS = 6_000
"""Stalled disks, pauses and delayed restarts outlast the safety phase by less than this."""
LOSSY_MS = 2_000
"""How long messages are lost while a server leaves without witnesses."""


@dataclass(frozen=True, slots=True)
class Report:
    """The result of one schedule."""

    seed: int
    options: Options
    delivered: int
    configurations: int
    departures: int
    joins: int
    witness_replacements: int
    recovered_after_ms: int
    """Virtual time from the last fault until everything was done."""
    older_copies: int = 0


class Liveness(Violation):
    """Raised when the faults have ended and something still does not happen."""


class Clients:
    """Propose at random servers."""

    def __init__(self, cluster: Cluster, rng: random.Random) -> None:
        self._cluster = cluster
        self._rng = rng
        self._count = 0
        self._is_over = False
        self._go_on()

    def stop(self) -> None:
        """Propose nothing any more."""
        self._is_over = True

    def _go_on(self) -> None:
        if self._is_over:
            return
        for _ in range(self._rng.choice((1, 1, 1, 3, 12))):
            self.propose_anywhere()
        interval_ms = self._cluster.options.proposal_interval_ms
        self._cluster.after(self._rng.randint(1, 2 * interval_ms), self._go_on)

    def propose_anywhere(self) -> None:
        """Propose one entry at one running server."""
        servers = self._cluster.servers
        if servers:
            self._count += 1
            self._rng.choice(servers).propose(b"%d" % self._count)

    def propose_everywhere(self) -> None:
        """Propose one entry at each running server."""
        for server in self._cluster.servers:
            self._count += 1
            server.propose(b"%d" % self._count)


def run_seed(
    seed: int,
    cluster_type: type[Cluster] = Cluster,
    options: Options | None = None,
    liveness_ms: int = LIVENESS_MS,
) -> Report:
    """Run one schedule.

    Raises:
        Violation: a promise was broken; `Liveness` if only progress is missing.
    """
    rng = random.Random(seed)
    drawn = Options.draw(rng)
    options = drawn if options is None else options
    cluster = cluster_type(options, random.Random(rng.getrandbits(32)))
    clients = Clients(cluster, random.Random(rng.getrandbits(32)))
    operator = Operator(cluster)
    faults = Faults(cluster, random.Random(rng.getrandbits(32)))
    cluster.run_until(options.safety_ms)
    faults.stop()
    clients.stop()
    operator.restarts_all = True
    recovered_after_ms = _run_liveness_phase(cluster, clients, liveness_ms)
    if options.loses_majority:
        _lose_majority(cluster, rng, liveness_ms)
    elif options.has_witnesses:
        _leave_without_witnesses(cluster, operator, rng, liveness_ms)
    return _report(seed, cluster, recovered_after_ms)


def _run_liveness_phase(cluster: Cluster, clients: Clients, liveness_ms: int) -> int:
    began_ms = cluster.now_ms
    cluster.network.heal()
    cluster.network.is_perfect = True
    for process in list(cluster.processes.values()):
        process.resume()
    for member in sorted(cluster.disks):
        cluster.restart(member)
    if not cluster.run_until(began_ms + liveness_ms, lambda: _is_complete(cluster)):
        raise Liveness(f"not whole again: {_describe(cluster)}")
    clients.propose_everywhere()
    if not cluster.run_until(cluster.now_ms + liveness_ms, lambda: _is_quiet(cluster)):
        raise Liveness(f"entries are missing: {_describe(cluster)}")
    return cluster.now_ms - began_ms


def _lose_majority(cluster: Cluster, rng: random.Random, liveness_ms: int) -> None:
    """Lose all servers but one, and some witnesses. All servers were voting, so the survivor has every delivery."""
    cluster.run_until(cluster.now_ms + 10_000)  # stalled disks come back
    clients = Clients(cluster, rng)
    cluster.run_until(cluster.now_ms + rng.randint(1, 1_000))
    clients.stop()
    survivor = rng.choice(cluster.cell.server_ids)
    others = [member for member in sorted(cluster.disks) if member != survivor]
    for member in sorted(cluster.disks):
        cluster.crash(member)
    for member in others:
        if member.is_server or rng.random() < 0.7:
            cluster.lose_memory(member)
    cluster.restart(survivor, vouched=tuple(member.number for member in others if member.is_server))
    _run_liveness_phase(cluster, clients, liveness_ms)


def _leave_without_witnesses(cluster: Cluster, operator: Operator, rng: random.Random, liveness_ms: int) -> None:
    """A server leaves while all witnesses are down and messages are lost. The remaining servers must go on."""
    cluster.run_until(cluster.now_ms + AFTERMATH_MS)
    if not cluster.run_until(cluster.now_ms + liveness_ms, lambda: _is_complete(cluster)):
        raise Liveness(f"not whole again: {_describe(cluster)}")
    operator.stop()
    cluster.network.is_perfect = False
    for witness in cluster.cell.known_witness_ids:
        cluster.crash(witness)
    leaving = rng.choice(cluster.servers)
    member, node = leaving.identity.member, leaving.node
    assert isinstance(node, Node)
    leaving.do(lambda: node.propose_change(ServerLeft(member.number, fenced=False), cluster.now_ms))
    leaving.on_removed = lambda: cluster.crash(member)
    cluster.run_until(cluster.now_ms + LOSSY_MS, lambda: not leaving.is_alive)
    cluster.network.is_perfect = True
    if not cluster.run_until(cluster.now_ms + liveness_ms, lambda: _has_gone_on_without(cluster, member)):
        raise Liveness(f"no progress without {member}: {_describe(cluster)}")


def _has_gone_on_without(cluster: Cluster, server: MemberId) -> bool:
    members = [node for node in cluster.nodes() if node.is_member]
    is_out = all(server not in node.configuration.server_ids for node in members)
    return not cluster.is_running(server) and is_out and any(node.is_leader for node in members)


def _is_complete(cluster: Cluster) -> bool:
    """Return whether the configuration lists every member's current incarnation, and every server knows that."""
    latest = cluster.checkers.membership.latest
    witnesses = {MemberId.witness(number): incarnation for number, incarnation in latest.witnesses}
    named = dict(latest.incarnations) | witnesses
    nodes = cluster.nodes()
    return named == cluster.incarnations and all(node.configuration == latest and node.leader for node in nodes)


def _is_quiet(cluster: Cluster) -> bool:
    """Return whether everything that a current incarnation has proposed is delivered everywhere."""
    delivered = {node.delivered_sequence for node in cluster.nodes()}
    is_even = delivered == {len(cluster.checkers.order.history)}
    return is_even and _is_complete(cluster) and not any(node.undelivered_count for node in cluster.nodes())


def _describe(cluster: Cluster) -> str:
    lines = [f"latest {cluster.checkers.membership.latest}", f"incarnations {cluster.incarnations}"]
    lines += [
        f"{node.identity} {node.role.value} in {node.configuration.number}, leader {node.leader}, "
        f"delivered {node.delivered_sequence}, undelivered {node.undelivered_count}"
        for node in cluster.nodes()
    ]
    return "\n  ".join(lines)


def _report(seed: int, cluster: Cluster, recovered_after_ms: int) -> Report:
    history = cluster.checkers.order.history
    return Report(
        seed=seed,
        options=cluster.options,
        delivered=len(history),
        configurations=cluster.checkers.membership.latest.number,
        departures=sum(isinstance(entry, ServerLeft) for entry in history),
        joins=sum(isinstance(entry, ServerJoined) for entry in history),
        witness_replacements=sum(isinstance(entry, WitnessReplaced) for entry in history),
        recovered_after_ms=recovered_after_ms,
        older_copies=cluster.older_copy_count,
    )


__all__ = ["Clients", "Liveness", "Node", "Report", "run_seed"]
