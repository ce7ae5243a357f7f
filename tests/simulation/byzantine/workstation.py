"""Runs the decisions of the operator's commands against a cell that has caught up, while `f` servers lie to them.

The liars show an earlier epoch, offer a state of their own, send parts slowly, and ask for keys that they do not
supply. The correct servers may be unreachable. The commands' threads and sockets are not simulated.
"""

from pathlib import Path
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

from agreement.pbft.membership import Membership, client_name_of, digest_of
from replica_manager.admin.byzantine import membership_plan, verdict
from replica_manager.admin.byzantine.snapshots import ROUND_TURNS, TURN_S, Sources
from replica_manager.byzantine.reports import Members, Report
from replica_manager.protocol.control_errors import ControlError, ControlUnavailable
from tests.agreement.pbft.fake_signer import key_of
from tests.agreement.pbft.fake_tpm import PCRS
from tests.simulation.byzantine.server import SimulatedServer
from tests.simulation.cell.rules import RuleBroken, require

if TYPE_CHECKING:
    from tests.agreement.pbft.fake_tpm import PCRS
from tests.simulation.byzantine.cell import Cell

FORGED = b"forged"
SLOW_PART_S = 25.0
"""Just within the limit for one answer."""


class Workstation:
    """One machine of the operator."""

    def __init__(self, cell: Cell, members: list[SimulatedServer]) -> None:
        self._cell, self._draw, self._memberships = cell, cell.world.random, cell.order.memberships
        draw, self._current = self._draw, cell.order.memberships[-1]
        ids = sorted(self._current.weights, key=lambda one: (one in [member.id for member in members], draw.random()))
        self._liars = ids[: self._current.f]
        self._correct = [one for one in members if one.id not in self._liars]
        self._reached = self._correct if draw.random() < 0.5 else []
        self._shown = draw.choice(self._memberships)
        """The newest epoch that the liars admit."""

    def run_commands(self) -> None:
        """Check each command."""
        if self._liars:
            if self._shown.f < self._current.f:
                self._cell.note("hidden rise of f")
            self._count_offers()
            self._export()
            self._status()
            self._reconfigure()

    def _count_offers(self) -> None:
        """The file is current, but another machine has changed the membership, so this one trusts only epoch 0."""
        handovers = self._cell.clients["operator"].core.epochs.handovers
        chains = {one.id: one.context.epochs.handovers for one in self._reached}
        chains |= dict.fromkeys(self._liars, handovers[: self._shown.epoch])
        later = verdict.believed(chains, verdict.needed_count(self._current.f, self._cell.first))
        needed = verdict.needed_count(self._current.f, self._memberships[len(later)])
        offers = [offer[1].digest for one in self._reached if (offer := one.core.offer_for("operator"))]
        agreed = verdict.confirmed([FORGED] * len(self._liars) + offers, needed)
        require(agreed != FORGED, "a backup is the state of a correct server", f"{needed} offers have sufficed")

    def _export(self) -> None:
        part_count, part_s = self._draw.randint(20, 400), self._draw.uniform(0.05, 2)
        sources, done, now_s, turns = Sources([*self._liars, *(one.id for one in self._correct)]), 0, 0.0, 0
        while self._correct and done < part_count:
            server = sources.choose(done)
            assert server is not None, "no source fails"
            cost_s = SLOW_PART_S if server in self._liars else part_s
            count = min(part_count - done, int(TURN_S // cost_s) + 1)
            done, now_s, turns = done + count, now_s + count * cost_s, turns + 1
            sources.note_rate(server, 1 / cost_s)
        limit_s = part_count * part_s + (turns // ROUND_TURNS + 1) * len(self._liars) * SLOW_PART_S
        require(now_s <= limit_s + 1, "a slow source costs one turn per round", f"{now_s:.0f} s, not {limit_s:.0f} s")

    def _status(self) -> None:
        """Either the file or the key directory is current."""
        file, trusted = self._draw.sample([self._cell.first, self._current], 2)
        reports = {
            one.id: _report(one.id, one.membership, one.core.status().executed_sequence) for one in self._reached
        }
        reports |= {one: _report(one, self._shown, 2**40) for one in self._liars}
        absent = {one: "unknown" for one in self._current.weights if one not in reports}
        facts = verdict.judge(_config_of(file), reports, absent, trusted).facts
        stable = facts.stable if facts else 0
        require(stable <= len(self._cell.order.operations), "status confirms no lie", f"sequence {stable}")

    def _reconfigure(self) -> None:
        current, liars = self._current, set(map(client_name_of, self._liars))
        holders = [one.id for one in self._correct]
        if not current.is_quorum(holders) or not current.is_weak_certificate(holders):
            return
        copied = self._draw.choice((None, current.operator))

        def new_key(name: str) -> bytes:
            if name in liars and copied is None:
                raise ControlUnavailable(f"{name} does not answer")
            return copied if name in liars and copied else key_of(name, 1000)

        wanted = membership_plan.Wanted.of(current)._replace(clients=["new"])
        names = [client_name_of(one) for one in holders[: self._draw.randint(0, 1)]]
        claimants = self._liars[: self._draw.randint(0, len(self._liars))]
        try:
            steps = membership_plan.plan_change(current, wanted, names, claimants, holders, new_key, self._cell.log)
        except ControlError as error:
            raise RuleBroken(f"no claim blocks a reconfiguration: {error}") from error
        require("new" in steps[-1].membership.client_keys, "no claim blocks a reconfiguration", steps)


def _report(server: int, membership: Membership, sequence: int) -> Report:
    weights, digest = tuple(membership.weights.items()), digest_of(membership).hex()
    members = Members(membership.epoch, digest, "pbft", membership.f, weights, membership.quorum_weight, ())
    return Report(server=server, state="serving", members=members, following=(*membership.weights,), stable=sequence)


def _config_of(membership: Membership) -> Any:
    """Return the keys of a cell file that the verdict reads."""
    return SimpleNamespace(
        path=Path("spare.toml"),
        cell=SimpleNamespace(mode="pbft", f=membership.f, has_shared_tpms=False),
        server=membership.servers,
        byzantine=SimpleNamespace(weights=list(membership.weights.values()), clients=(), pcrs=PCRS),
    )
