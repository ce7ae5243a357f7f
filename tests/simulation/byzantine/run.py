"""One run: faults under load, then a calm in which everything must finish, then the checks of the whole history."""

from collections.abc import Callable
from typing import Any

from replica_manager.byzantine.messages import StateWanted
from replica_manager.protocol.requests import Outcome
from tests.simulation.byzantine import checkers
from tests.simulation.byzantine.cell import Cell
from tests.simulation.byzantine.clients import DEADLINE_MS, Call
from tests.simulation.byzantine.conduct import check_waste
from tests.simulation.byzantine.faults import Faults
from tests.simulation.byzantine.halt import Halt
from tests.simulation.byzantine.operator import is_live
from tests.simulation.byzantine.options import CLIENTS, Options, draw_options
from tests.simulation.byzantine.order import LETHAL
from tests.simulation.byzantine.server import TICK_US, SimulatedServer
from tests.simulation.byzantine.situations import campaign_steering
from tests.simulation.byzantine.workstation import Workstation
from tests.simulation.cell.nondeterminism import CHOICES
from tests.simulation.cell.rules import RuleBroken, require

CALM_US = 60_000_000
"""How long each step after the faults may take. The view timeout may have doubled several times."""
OPEN_CALLS_MAX = 8
HALTED_SHARE = 0.3
"""Of the runs in which the cell has caught up."""
KEYS = (b"a", b"b", b"c")


class _Split(Exception):
    """The cell has stopped where it may. See `Fragile.is_split`."""


class Run:
    """A cell, its load and its faults."""

    cell_type, faults_type = Cell, Faults

    def __init__(self, seed: int, options: Options, trace: Callable[[str], None] | None = None) -> None:
        self.cell = cell = self.cell_type(seed, options)
        cell.trace = trace
        self._world, self._options, self._count = cell.world, options, 0
        self._skips = 0
        """How often servers had skipped slots when the operator last asked for a snapshot."""
        self._offering: set[str] = set()
        """The servers that have offered that snapshot. They delete it if nobody reads it."""
        self._clients = [cell.clients[name] for name in CLIENTS]
        self._faults = self.faults_type(cell)

    def go(self) -> None:
        """Run both phases.

        Raises:
            RuleBroken: a checker has found a violation.
        """
        cell, world = self.cell, self._world
        for server in cell.servers.values():
            server.start()
        self._load()
        if self._options.read_think_ms:
            self._read()
        world.run_until(self._options.faults_ms * 1000, lambda: False)
        cell.log("the faults end")
        self._faults.end()
        self._resolve()
        try:
            if is_live(cell, cell.first) or is_live(cell, self._faults.operator.wanted) or self._options.has_rounds:
                self._finish()
                self._probe()
                Workstation(cell, self._members).run_commands()
        except _Split:
            cell.note("stop beyond the fault bound")
        finally:
            self._check_calls([call for client in self._clients for call in client.calls])
        for server in self._members[:1]:
            checkers.check_memory(cell, server)
        check_waste(cell)
        cell.bandwidth.check()
        if self._offering and not self._unfinished() and world.random.random() < HALTED_SHARE:
            Halt(cell, self._members).run()

    def _check_calls(self, calls: list[Call]) -> None:
        checkers.check_calls(self.cell, calls)

    # -- load ------------------------------------------------------------------------------------------------------

    def _load(self) -> None:
        draw, options = self._world.random, self._options
        if self._world.now_ms < options.faults_ms:
            if (client := draw.choice(self._clients)).core.open_count < OPEN_CALLS_MAX:
                client.submit(*[self._operation() for _ in range(draw.choice((1, 1, 1, 3)))])
            self._world.after(int(draw.expovariate(1 / options.think_ms) * 1000), self._load)

    def _read(self) -> None:
        draw, options = self._world.random, self._options
        if self._world.now_ms < options.faults_ms:
            if (client := draw.choice(self._clients)).core.open_count < OPEN_CALLS_MAX:
                self._count += 1
                keys = draw.sample(KEYS, draw.choice((1, 3)))
                client.submit(*[self.cell.payload_of(b"get %s %d," % (key, self._count)) for key in keys])
            self._world.after(int(draw.expovariate(1 / options.read_think_ms) * 1000), self._read)

    def _operation(self) -> bytes:
        """Return a payload that is unique in this run."""
        draw, self._count = self._world.random, self._count + 1
        is_random = self._options.is_best_effort and draw.random() < 0.3
        command = draw.choice(list(CHOICES) if is_random else (b"get", b"set", b"append", b"append"))
        if self._options.has_large_requests and draw.random() < 0.6:
            # With the default settings, the largest request is a quarter of `timely_bytes` too.
            size = min(self._options.timely_bytes // 4, self._options.request_bytes_max)
            return (b"get %s %d," % (draw.choice(KEYS), self._count)).ljust(size)
        return b"%s %s %d," % (command, draw.choice(KEYS), self._count)

    # -- the calm --------------------------------------------------------------------------------------------------

    @property
    def _members(self) -> list[SimulatedServer]:
        return [server for server in self.cell.correct if server.id in self._faults.operator.wanted.weights]

    def _resolve(self) -> None:
        """Consent to a skip that takes back no answer, if some server may be unable or unwilling to promise it."""
        cell, servers = self.cell, [server for server in self._members if server.is_up]
        is_needed = cell.suspects or any(cell.situations[one] for one in ("restart", "wiped server"))
        for sequence in filter(None, {server.core.status().stuck_sequence for server in servers if is_needed}):
            is_lethal = cell.order.operations[sequence - 1].payload.startswith(LETHAL)
            if not is_lethal and not cell.fragile.is_promised_by_all(servers, sequence):
                continue
            if self._options.is_operator_late and self._world.now_ms < self._options.faults_ms + DEADLINE_MS:
                cell.note("late operator")
                continue
            for server in cell.correct:
                server.core.resolve(sequence, skip=True, accepts_loss=True)
        self._world.after(1_000_000, self._resolve)

    def _await(self, unfinished: Callable[[], str]) -> None:
        for _ in range(CALM_US // TICK_US):
            self._world.run_until(self._world.now_us + TICK_US, lambda: False)
            if not unfinished():
                return
        for server in self.cell.correct:
            self.cell.log(f"{server.address} ends with {server.core.status()}")
        if self.cell.fragile.is_split(self._members):
            raise _Split
        raise RuleBroken(f"liveness: {unfinished()}")

    def _finish(self) -> None:
        if self._options.is_persistent:
            for client in self._clients:
                client.submit(self._operation())
            self._await(self._unanswered)
        self._faults.silence()
        self._await(self._unfinished)

    def _unanswered(self) -> str:
        for name, client in self.cell.clients.items():
            if client.core.open_count:
                return f"{name} waits for {next(call for call in client.calls if call.outcome is None)}"
            # While the cell waits for the operator, a client gives up requests that are not ordered yet.
            given_up = (Outcome.UNDECIDED, Outcome.UNAVAILABLE) if self.cell.situations["late operator"] else ()
            calls = [one for one in client.calls if one.payload and one.outcome not in given_up]
            calls = [one for one in calls if not self.cell.reads.is_unordered(one)]
            if unordered := [one for one in calls if one.payload not in self.cell.order.effects]:
                return f"the order has no result for {unordered[0]}"
        return ""

    def _unfinished(self) -> str:
        """Return what still has to happen, or an empty string."""
        if unanswered := self._unanswered():
            return unanswered
        if self.cell.order.memberships[-1] != self._faults.operator.wanted:
            return "the last reconfiguration is not ordered"
        lags = (f"{one.address}: {lag}" for one in self._members if (lag := checkers.lag_of(self.cell, one)))
        return next(lags, "")

    def _probe(self) -> None:
        """A cell that has caught up answers again, and every correct server can show its state, passive or not."""
        self.cell.log("the cell has caught up")
        for server in self.cell.correct:
            if server not in self._members:
                server.retire()
        client, slot = self._clients[0], len(self.cell.order.batches)
        client.submit(self.cell.payload_of(b"append a last"))
        self._ask_for_snapshot()
        self._await(lambda: self._missing_offer(slot))
        require(client.calls[-1].outcome is Outcome.ANSWERED, "liveness", client.calls[-1])

    def _ask_for_snapshot(self) -> None:
        self._skips = self.cell.situations["skipped slots"]
        self._faults.operator.client.submit(StateWanted().command)

    def _missing_offer(self, slot: int) -> str:
        for server in self._members:
            offer = server.core.offer_for(self._faults.operator.client.address)
            if offer is not None and offer[1].slot > slot:
                self._offering.add(server.address)
        if unfinished := self._unfinished():
            return unfinished
        # With a history of a few slots, mere reordering can make a server skip the one with the request.
        if self._skips != self.cell.situations["skipped slots"]:
            self._ask_for_snapshot()
        lacking = [server.address for server in self._members if server.address not in self._offering]
        return f"{lacking[0]} takes no snapshot for the operator" if lacking else ""


def run_seed(seed: int, trace: Callable[[str], None] | None = None, **steered: Any) -> dict[str, Any]:
    """Run one seed, and return what happened. `steered` replaces drawn options.

    Raises:
        RuleBroken: with the seed and the options in its notes.
    """
    return complete(seed, Run(seed, draw_options(seed, **steered), trace))


def complete(seed: int, run: Run) -> dict[str, Any]:
    """Carry out a run. See `run_seed`."""
    try:
        run.go()
    except Exception as error:
        error.add_note(f"seed {seed}: {run.cell.options}")
        raise
    cell = run.cell
    return {
        "events": dict(cell.situations),
        "slots": len(cell.order.batches),
        "operations": len(cell.order.operations),
        "world_events": cell.world.event_count,
        "virtual_ms": cell.world.now_ms,
    }


def run_campaign_seed(seed: int, trace: Callable[[str], None] | None = None) -> dict[str, Any]:
    """Run one seed as the command line does."""
    return run_seed(seed, trace, **campaign_steering(seed))
