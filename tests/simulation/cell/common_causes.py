"""Failures beyond the bound: one cause ends the domains of all servers, and is gone after a while.

Source: docs/internals/decisions.md, 0030.
"""

from collections.abc import Callable, Sequence
from functools import partial

from agreement.changes import ServerLeft
from replica_manager.core.cell.copies import copies, has_enough_without
from replica_manager.core.cell.state import is_reviving
from replica_manager.protocol.member_state import MemberState
from tests.simulation.cell.budget import Budget
from tests.simulation.cell.client import SimulatedClient
from tests.simulation.cell.member import SimulatedWitness
from tests.simulation.cell.operator import Operator, open_records
from tests.simulation.cell.options import ALL_END, DISKS_FILL, POISON, SHUTDOWN, Options
from tests.simulation.cell.server import SimulatedServer
from tests.simulation.cell.world import World

SPREADS_US = (1_000, 30_000, 400_000, 3_000_000)
"""From the first thing that a cause does to the last one."""
FULL_US = (100_000, 5_000_000)
START_US = (50_000, 2_500_000)
LOOK_US = 200_000
COMMAND_US = (300_000, 1_500_000)
"""Between two commands of the operator."""
EFFECT_US = 3_000_000
"""By then a command has taken effect.  A retirement or a departure is a fault, and counts against the bound."""


class CommonCauses:
    """The common cause of one run, and what an operator does meanwhile."""

    def __init__(
        self,
        world: World,
        budget: Budget,
        members: tuple[Sequence[SimulatedServer], Sequence[SimulatedWitness]],
        clients: Sequence[SimulatedClient],
        operator: Operator,
        after: Callable[[int, Callable[[], None]], None],
    ) -> None:
        """Nothing has happened; `after` does something later, and keeps the faults from having ended before."""
        self._world = world
        self._draw = world.random
        self._budget = budget
        self._servers, self._witnesses = members
        self._clients = clients
        self._operator = operator
        self._after = after
        self._options: Options = self._servers[0].options
        self._history = self._servers[0].history
        self._is_commanding = False

    def strike(self) -> bool:
        """Let the cause happen, unless a server is on its way out or in.  Domains may be faulty already."""
        budget, cause = self._budget, self._options.common_cause
        is_sound = budget.free == self._options.f
        staying = [server.number for server in budget.remaining]
        is_settled = all(
            server.is_serving and is_reviving(server.core.cell) and list(server.core.cell.live_servers) == staying
            for server in budget.remaining
        )
        if budget.is_poisoned or budget.away or budget.witnesses_down or not is_settled:
            return False
        if cause == POISON and not (is_sound and budget.is_whole()):
            return False
        for server in self._servers:
            # A restart goes on with `T` domains if the others do not boot, and then tolerates no faulty one.
            server.hosted.may_fail_boots = is_sound
        budget.is_poisoned = self._history.is_bound_exceeded = True
        self._history.event(-1, cause)
        causes = {ALL_END: self._end_all, DISKS_FILL: self._fill_disks, SHUTDOWN: self._shut_down, POISON: self._poison}
        self._after(causes[cause](), self._await_whole)
        if is_sound and cause != SHUTDOWN:
            self._command_later(self._options.commands)
        return True

    def _await_whole(self) -> None:
        """Other faults go on when the cause is gone and the cell is whole again."""
        lethal = self._history.lethal
        is_to_come = any(client.is_to_kill and not client.is_done for client in self._clients) or any(
            one.payload in lethal and one.replied_us < 0 and not (one.is_skipped or one.is_lost or one.failure)
            for one in self._history.operations
        )
        is_held = any(one.is_held for server in self._budget.remaining for one in open_records(server))
        if self._budget.is_whole() and not (is_to_come or is_held or self._is_commanding):
            for client in self._clients:
                client.is_to_kill = False  # a finished client may send again, when another fault has used up the bound
            self._budget.end_poison()
        else:
            self._world.after(LOOK_US, self._await_whole)

    def _spread(self, actions: Sequence[Callable[[], None]]) -> int:
        """Do all of them, in any order and spacing; return when that is over."""
        spread_us = self._draw.choice(SPREADS_US)
        for action in actions:
            self._after(self._draw.randrange(spread_us), action)
        return spread_us

    # -- the causes --------------------------------------------------------------------------------------------

    def _kills(self) -> list[Callable[[], None]]:
        return [
            partial(server.kill_domain, domain, "killed with all others")
            for server in self._budget.remaining
            for domain in sorted(server.domains)
        ]

    def _end_all(self) -> int:
        return self._spread(self._kills())

    def _fill_disks(self) -> int:
        def set_full(server: SimulatedServer, *, is_full: bool) -> None:
            server.hosted.is_full = server.spool.is_full = is_full

        filled_us = self._spread([partial(set_full, server, is_full=True) for server in self._servers])
        freed_us = filled_us + self._draw.randrange(*FULL_US)
        for server in self._servers:
            self._after(freed_us, partial(set_full, server, is_full=False))
        return freed_us

    def _shut_down(self) -> int:
        """Every process gets its signal at its own time; then the hosts start again."""
        servers, witnesses = self._budget.remaining, [one for one in self._witnesses if one.is_up]
        stops = [partial(self._stop, server) for server in servers]
        down_us = self._spread([*self._kills(), *stops, *(witness.crash for witness in witnesses)])
        starts = [partial(server.start, MemberState.RETURNING) for server in servers]
        for start in (*starts, *(partial(self._start_witness, witness) for witness in witnesses)):
            self._after(down_us + self._draw.randrange(*START_US), start)
        return down_us + START_US[1]

    @staticmethod
    def _start_witness(witness: SimulatedWitness) -> None:
        if not witness.is_up:  # another fault may have restarted it
            witness.restart()

    @staticmethod
    def _stop(server: SimulatedServer) -> None:
        if server.is_up:
            server.stop(with_domains=True)
        server.life += 1  # it does not start by itself

    def _poison(self) -> int:
        """Several requests end every domain that executes them: before they change anything, or afterwards."""
        self._history.commits_lethal = self._draw.random() < 0.5

        def send() -> None:
            self._draw.choice(self._clients).is_to_kill = True

        self._operator.watch_all()
        return self._spread([send] * self._draw.randint(2, 5))

    # -- the operator ------------------------------------------------------------------------------------------

    def _command_later(self, count: int) -> None:
        if count:
            self._is_commanding = True
            self._after(self._draw.randrange(*COMMAND_US), partial(self._command, count))
        elif self._is_commanding:
            self._after(EFFECT_US, self._end_commands)

    def _end_commands(self) -> None:
        self._is_commanding = False

    def _command(self, count: int) -> None:
        """The operator tries anything, as far as the server's control socket takes it."""
        server = self._draw.choice(self._budget.remaining)
        if server.is_serving:
            self._draw.choice((self._retire, self._activate, self._resolve, self._prune, self._leave))(server)
            self._history.event(server.number, "operator command")
            server.touch()
        self._command_later(count - 1)

    def _retire(self, server: SimulatedServer) -> None:
        for record in self._some(copies(server.core.cell)):
            self._history.retired_by_operator.add(record.domain)
            server.core.order_retirement(record.domain, "the operator retired it")

    def _activate(self, server: SimulatedServer) -> None:
        for record in self._some(copies(server.core.cell)):
            server.core.order_activation(record.domain)

    def _resolve(self, server: SimulatedServer) -> None:
        """A skip only if the plan of the command does not warn that the request may have been answered."""
        core = server.core
        for record in self._some(open_records(server)):
            may_skip = record.is_held and not core.parts.resolver.may_be_answered(record)
            action = self._draw.choice(("skip", "retry")) if may_skip else "retry"
            if not core.parts.resolver.objection_to(record.sequence, action):
                core.order_resolution(record.sequence, action, self._draw.randrange(1 << 40))

    @staticmethod
    def _prune(server: SimulatedServer) -> None:
        server.hosted.sweep(is_forced=True)

    def _leave(self, server: SimulatedServer) -> None:
        cell = server.core.cell
        if len(cell.live_servers) == cell.mode.server_count and has_enough_without(cell, server.number):
            server.propose_change(ServerLeft(server.number, fenced=False))

    def _some[Item](self, items: Sequence[Item]) -> list[Item]:
        """Return one of `items`, if there is any."""
        return self._draw.sample(items, min(1, len(items)))
