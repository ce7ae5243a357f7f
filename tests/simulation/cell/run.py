"""One simulated run: draw options from the seed, let things go wrong, stop that, see everything finish, check."""

from dataclasses import asdict
from typing import Any

from agreement.identifiers import Identity, MemberId
from replica_manager.protocol.modes import ModeName
from replica_manager.protocol.roles import Role
from tests.simulation.cell import checkers, domain_checkers, rest
from tests.simulation.cell.canary import Plant
from tests.simulation.cell.checkers import Model
from tests.simulation.cell.clean_disks import check_clones
from tests.simulation.cell.client import SimulatedClient
from tests.simulation.cell.clocks import Clocks, check_timestamps
from tests.simulation.cell.copy_checkers import check_acknowledged
from tests.simulation.cell.faults import Faults
from tests.simulation.cell.history import History
from tests.simulation.cell.images import Arbiter, check_images, check_ties
from tests.simulation.cell.member import SimulatedWitness
from tests.simulation.cell.network import Network, NetworkFaults
from tests.simulation.cell.options import CLIENT_TABLE_ENTRIES_MAX, Options, ReadOptions, draw_options
from tests.simulation.cell.reads import check_reads
from tests.simulation.cell.resumed import check_resumed
from tests.simulation.cell.rules import RuleBroken
from tests.simulation.cell.server import SimulatedServer
from tests.simulation.cell.settled_model import SettledModel, check_best_effort
from tests.simulation.cell.world import World

SAFETY_PHASE_US = 6_500_000
LIVENESS_PHASE_US = 60_000_000
LOST_US = 40_000_000
"""How long a cell that has lost too many domains is watched: it must not do anything wrong."""
REST_US = 120_000_000
"""Time to declare a server crashed, to report and drop what need not be kept, and to restore redundancy.  A domain
that was demoted with dozens of requests open may take seconds for each answer, within its limit, before it sleeps."""
NUDGE_US = 10_000_000
PROVING_US = 120_000_000
"""Time for what is left of a roll-out."""
PROVING_NUDGE_US = 500_000
READING_US = 70_000_000
"""Longer than any pause of unordered reads."""
READING_NUDGE_US = 1_000_000
SETTLING_US = 400_000
"""What was ordered last is delivered everywhere by then."""
QUIET_US = 600_000
"""Managers at rest have nothing to say to each other."""


class Run:
    """A cell and its clients under one seed."""

    def __init__(self, seed: int, options: Options, plant: Plant | None = None) -> None:
        """Boot the cell."""
        self.options = options
        self._is_planted = plant is not None
        self.world = World(seed)
        self.history = History()
        faults = NetworkFaults(options.loss, options.duplication, spike=options.spike)
        self.network = Network(self.world, faults)
        self.network.on_healed = self._healed
        servers = [MemberId.server(number) for number in range(options.mode.server_count)]
        witnesses = [MemberId.witness(number) for number in range(len(servers) - 1)]
        members = [Identity(member, 1) for member in servers + witnesses]
        settings = options.agreement_settings()
        self.witnesses = [SimulatedWitness(self.world, self.network, own, settings, members) for own in witnesses]
        self.servers = [
            SimulatedServer(self.world, self.network, own.number, members, options, self.history, plant)
            for own in servers
        ]
        for server in self.servers:
            server.peers = self.servers
        for server in self.servers:
            for peer in self.servers:
                if peer is not server:
                    server.hear_version(peer.own)
        self.clients = [
            SimulatedClient(
                self.world, self.servers, self.history, f"c{number}", options.requests_per_client, options.think_us
            )
            for number in range(options.clients)
        ]
        for client, share in zip(self.clients, options.nondeterministic_shares, strict=False):
            client.nondeterministic_share = share
        self.faults = Faults(
            self.world, self.network, self.servers, self.witnesses, self.clients, options, self.history
        )
        if options.has_images:
            Arbiter(self.world, self.history, self.servers)
        jump_us = options.clock_jump_us
        self.clocks = Clocks(self.world, self.network, self.servers, jump_us) if jump_us else None

    def _healed(self, sender: MemberId, receiver: MemberId) -> None:
        self.history.event(-1, "link healed")
        for server in self.servers:
            if server.own in (sender, receiver):
                server.on_link_new(receiver if server.own == sender else sender)

    # -- phases ------------------------------------------------------------------------------------------------

    def _is_finished(self) -> bool:
        return all(client.is_done for client in self.clients)

    def go(self) -> None:
        """Run both phases and the checkers."""
        for server in self.servers:
            server.checks_invariants = not self._is_planted  # else they could hide a checker that misses the mistake
        self.world.run_until(SAFETY_PHASE_US, self._is_quietly_finished)
        domain_checkers.check_can_go_on(self.live, self.history)
        self.network.heal_all()
        is_finished = not self._is_lost() and self.world.run_until(
            self.world.now_us + LIVENESS_PHASE_US, lambda: self._is_finished() or self._is_lost()
        )
        if self._is_lost():
            self.history.event(-1, "lost")
            if self.faults.operator.has_lost:
                domain_checkers.check_held(self.history)
            else:
                self.history.is_bound_exceeded = True
            self.world.run_until(self.world.now_us + LOST_US, lambda: False)
            self.check_safety()
            return
        if not is_finished:
            waiting = [client for client in self.clients if not client.is_done]
            raise RuleBroken(f"liveness: {len(waiting)} of {len(self.clients)} clients wait")
        domain_checkers.check_can_go_on(self.live, self.history)
        self.world.run_until(self.world.now_us + SETTLING_US, lambda: False)
        self.clients[0].nondeterministic_share = 0.0  # it sends the requests that bring the cell to rest
        if self.clocks is not None:
            self.clocks.recover(self.clients[0])
        self._finish_roll_out()
        was_rolling = self._is_rolling()
        self._come_to_rest()
        if self._is_rolling() and not was_rolling and not self._is_at_rest():
            # The roll-out began after those requests, or restarting servers had not read it from their logs yet.
            self._finish_roll_out()
            self._come_to_rest()
        if self.options.reads is not None:
            self._read_again(self.options.reads)
        self.check()
        self._check_quiet()

    def _check_quiet(self) -> None:
        """A cell that notices a faulty domain only now must repair it, pass all checks again, and then be quiet."""
        history = self.history
        for repairs_left in range(self.options.f, -1, -1):
            sent, ordered = history.manager_messages, len(history.longest_order)
            self.world.run_until(self.world.now_us + QUIET_US, lambda: False)
            if not repairs_left or not rest.notices_a_fault(history.longest_order[ordered:], history.faulty):
                break
            self._come_to_rest()
            self.check()
        rest.check_quiet(history.manager_messages - sent, history.longest_order[ordered:])

    def _finish_roll_out(self) -> None:
        """Send the requests that a domain needs to prove a new image."""
        for _ in range(PROVING_US // PROVING_NUDGE_US):
            if not self._is_rolling():
                break
            self.clients[0].send_one_more()
            self.world.run_until(self.world.now_us + PROVING_NUDGE_US, lambda: False)

    def _come_to_rest(self) -> None:
        """Send a request now and then, because a domain is demoted only after the remaining ones have voted."""
        for _ in range(REST_US // NUDGE_US):
            if self.world.run_until(self.world.now_us + NUDGE_US, self._is_at_rest):
                return
            self.clients[0].send_one_more()
        self.world.run_until(self.world.now_us + NUDGE_US, self._is_at_rest)

    def _read_again(self, reads: ReadOptions) -> None:
        """Whatever has happened, a whole cell of correct domains returns to unordered reads."""
        history, cell = self.history, self.live[0].core.cell
        is_whole = len(self.live) == len(self.servers) and self._is_at_rest()
        has_faulty = any(record.domain in history.faulty for record in cell.domains_in(Role.ACTIVE))
        if not is_whole or has_faulty or reads.plain_share:
            return
        before = history.events["read answered"]
        for _ in range(READING_US // READING_NUDGE_US):
            for client in self.clients:
                client.read_once_more()
            self.world.run_until(self.world.now_us + READING_NUDGE_US, lambda: history.events["read answered"] > before)
            if history.events["read answered"] > before:
                self._come_to_rest()
                return
        raise RuleBroken("liveness: every read is ordered")

    def _is_rolling(self) -> bool:
        return any(server.core.cell.roll_outs.current is not None for server in self.live)

    def _is_quietly_finished(self) -> bool:
        return self.faults.pending_count == 0 and not self.faults.budget.is_poisoned and self._is_finished()

    def _is_lost(self) -> bool:
        """Whether a request killed more domains than the cell can go on without: it answers nothing then."""
        return self.faults.operator.has_lost

    def _is_at_rest(self) -> bool:
        if self.faults.pending_count or not self._is_finished():
            return False  # a server that stands still goes on later, and a request may be on its way
        if any(server.has_unsent_output for server in self.live):
            return False
        lost = self.faults.budget.lost
        up = [server.number for server in self.live]
        if up != [server.number for server in self.servers if server.number not in lost]:
            return False
        has_settled = all(list(server.core.cell.live_servers) == up for server in self.live)
        return has_settled and all(rest.unrest(server, self.options) is None for server in self.live)

    @property
    def live(self) -> list[SimulatedServer]:
        """Servers that run."""
        return [server for server in self.servers if server.is_up]

    def check(self) -> None:
        """Apply every checker."""
        self.check_safety()
        if self.options.common_cause:
            kind = SettledModel if self.options.is_best_effort else Model
            check_acknowledged(self.live, self.history, kind(self.history, self.options.mode, CLIENT_TABLE_ENTRIES_MAX))
        domain_checkers.check_retirement(self.live, self.history)
        check_images(self.live, self.history)
        rest.check_rest(self.servers, self.faults.budget.lost, self.options)

    def check_safety(self) -> None:
        """Apply the checkers of what must hold even when the bound was exceeded."""
        checkers.check_order(self.history)
        checkers.check_at_most_once(self.history)
        kind = SettledModel if self.options.is_best_effort else Model
        model = kind(self.history, self.options.mode, CLIENT_TABLE_ENTRIES_MAX)
        check_resumed(self.history, model)
        check_clones(self.history, model)
        checkers.check_linearizable(self.history, model)
        check_reads(self.history, model, len(self.servers))
        checkers.check_client_history(self.history, model)
        check_timestamps(self.history, model)
        checkers.check_cell_states(self.live)
        checkers.check_stable(self.history, model)
        if isinstance(model, SettledModel):
            check_best_effort(self.servers, self.history, model, self.options)
        checkers.check_exports(self.history, model)
        checkers.check_kept(self.history, self.options.lag_settings(), self.options.clients)
        domain_checkers.check_domains(self.live, self.history, model)
        domain_checkers.check_only_updates(self.live, self.history)
        domain_checkers.check_points(self.live, self.history)
        domain_checkers.check_no_accusation(self.history)
        check_ties(self.history, self.options)
        domain_checkers.check_kept_without_proof(self.history)
        if not self.options.common_cause:  # it counts the victims of a single request
            domain_checkers.check_few_are_fed_what_kills(self.history, self.options.f)


def run_seed(seed: int, plant: Plant | None = None, mode_name: ModeName = "spare") -> dict[str, Any]:
    """Run one seed, in a cell of SPARE's or of a baseline's; return what happened.

    Raises:
        RuleBroken: with the seed and the options in its notes.
    """
    return run_options(seed, draw_options(seed, mode_name), plant)


def run_options(seed: int, options: Options, plant: Plant | None = None) -> dict[str, Any]:
    """Like `run_seed`, with these options."""
    run = Run(seed, options, plant)
    try:
        run.go()
    except Exception as error:
        error.add_note(f"seed {seed}: {options}")
        raise
    return {
        "seed": seed,
        "options": asdict(options),
        "events": {kind: count for kind, count in run.history.events.items() if count},
        "faulty": dict(run.history.faulty),
        "requests": len(run.history.operations),
        "world_events": run.world.event_count,
        "virtual_s": run.world.now_us / 1e6,
    }


__all__ = ["CLIENT_TABLE_ENTRIES_MAX", "Options", "Plant", "Run", "draw_options", "run_seed"]
