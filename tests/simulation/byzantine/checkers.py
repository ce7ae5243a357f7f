"""The rules of a run. They read what the servers send and what clients see, and compute quorums for themselves.

`order` checks the deliveries, and `domains` the states.
"""

from collections import deque
from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, Any

import msgspec

from agreement.pbft.certificates import Signatures
from agreement.pbft.membership import Membership, client_name_of
from agreement.pbft.messages import Checkpoint, Commit, NewView, Prepare, PrePrepare, ViewChange
from benchmarks.linearizability.checker import check
from benchmarks.linearizability.model import Operation
from replica_manager.byzantine.output import Output
from replica_manager.byzantine.settlement import ResultVote
from replica_manager.protocol.requests import Outcome
from tests.simulation.byzantine.clients import Call
from tests.simulation.byzantine.options import CHECKPOINT_SLOTS_MAX
from tests.simulation.byzantine.reads import as_read
from tests.simulation.byzantine.server import SimulatedServer
from tests.simulation.cell.registers import RegisterModel
from tests.simulation.cell.rules import require

if TYPE_CHECKING:
    from tests.simulation.byzantine.cell import Cell

_SIGNED = (PrePrepare, Prepare, Commit, Checkpoint, ViewChange, NewView)
_ACCUSATIONS = ("server_equivocated", "server_misbehaved", "state_part_damaged")
_CONFESSIONS = ("results_contradicted", "domain_misbehaved", "memory_lost")
FIXED_LIMIT_MAX = 64
"""The largest constant that limits a collection of claims in the core, `outcomes.KEPT_MAX`."""
_LOSES_REPLIES = ("restart", "wiped server", "domain reboot", "skipped slots", "state transfer")
UNKNOWN = (None, Outcome.UNDECIDED)


def is_quorum(membership: Membership, keys: Iterable[bytes]) -> bool:
    """Return whether the servers with these keys weigh more than half of all weights plus the `f` largest.

    With TPMs, more than half suffices.
    """
    weights, keys = sorted((server.weight for server in membership.servers), reverse=True), set(keys)
    weight = sum([server.weight for server in membership.servers if server.key in keys])
    return 2 * weight > sum(weights) + sum(weights[: 0 if membership.is_attested else membership.f])


class Votes:
    """Every statement that an honest server has signed and sent, in all its processes."""

    def __init__(self, cell: Cell) -> None:
        self._cell = cell
        self._signed: dict[tuple[Any, ...], bytes] = {}
        self._entered: dict[tuple[bytes, int], int] = {}
        """The highest view of a `ViewChange`, by key and epoch."""
        self._committers: dict[tuple[int, int, int, bytes], set[bytes]] = {}
        self._chosen: dict[tuple[int, int], bytes] = {}
        self.prepares: dict[tuple[int, int, int, bytes], dict[int, bytes]] = {}
        """The signatures by epoch, view, slot and digest. The adversary reads them, since it controls the network."""
        self.results: dict[int, ResultVote] = {}
        """The last one of each correct server, likewise."""

    def observe(self, server: SimulatedServer, message: Any) -> None:
        """Check a message against the earlier ones."""
        if isinstance(message, ResultVote) and server.is_correct:
            self.results[server.id] = message
            abstained = [message.first + index for index, one in enumerate(message.verdicts) if one is None]
            self._cell.order.abstentions.update(abstained)
        if not isinstance(message, _SIGNED) or (isinstance(message, NewView) and not _is_leader(server, message)):
            return
        kind = Prepare if isinstance(message, PrePrepare) else type(message)
        digest = message.batch.digest if isinstance(message, PrePrepare) else message.digest
        epoch, view, slot = message.epoch, message.view, getattr(message, "slot", 0)
        key = self._cell.order.memberships[epoch].server_keys[server.id]
        if kind in (ViewChange, NewView):
            self._entered[key, epoch] = max(view, self._entered.get((key, epoch), 0))
        if kind is NewView and any(change.prepared for change in message.changes):
            self._cell.note("bound slot")
        if kind is ViewChange:
            return  # a repetition has the newest checkpoint
        earlier = self._signed.get((key, kind, epoch, view, slot))
        if earlier == digest:
            return
        vote = f"{server.address}: {kind.__name__} for slot {slot} in view {view}"
        require(earlier is None, "no conflicting votes", vote)
        self._signed[key, kind, epoch, view, slot] = digest
        if kind in (Prepare, Commit):
            require(view >= self._entered.get((key, epoch), 0), "no vote in a view that was left", vote)
        if kind is Prepare:
            self.prepares.setdefault((epoch, view, slot, digest), {})[server.id] = message.signature
        elif kind is Commit:
            self._count_commit(key, message, vote)

    def _count_commit(self, key: bytes, commit: Commit, vote: str) -> None:
        """A digest is chosen once the adversary could complete its certificate, even if no server ever sees that."""
        committers = self._committers.setdefault((commit.epoch, commit.view, commit.slot, commit.digest), set())
        committers.add(key)
        if is_quorum(self._cell.order.memberships[commit.epoch], committers | self._cell.faulty_keys):
            chosen = self._chosen.setdefault((commit.epoch, commit.slot), commit.digest)
            require(chosen == commit.digest, "one digest per slot", f"{vote} completes a second certificate")


def _is_leader(server: SimulatedServer, message: NewView) -> bool:
    return server.cell.order.memberships[message.epoch].leader(message.view) == server.id


def check_blame(cell: Cell, server: SimulatedServer, output: Output) -> None:
    """An honest server accuses only faulty servers, and a correct one never finds its own results wrong."""
    accused = [event.data["server"] for event in output.events if event.kind in _ACCUSATIONS]
    accused += [server.id for event in output.events if event.kind in _CONFESSIONS]
    for one in (*output.offenders, *accused):
        require(one in cell.suspects, "no correct server is blamed", f"{server.address} of s{one}: {output.events}")
    doubtful = cell.suspects | cell.wrong_clocks
    for kind, data in output.events if len(doubtful) <= server.context.membership.f else ():
        if kind == "clock_wrong" and server.id not in doubtful:
            require(data["clock_of"] in map(client_name_of, doubtful), "no right clock is blamed", data["text"])


# -- clients -----------------------------------------------------------------------------------------------------


def check_outcome(cell: Cell, call: Call) -> None:
    """The outcome of an ordered call is the one that the order implies."""
    effect = cell.order.effects.get(call.payload)
    if call.outcome is Outcome.REPLY_LOST:
        is_right = effect is not None and effect.outcome in (Outcome.ANSWERED, Outcome.DISPUTED)
    elif call.outcome is Outcome.UNAVAILABLE:
        is_right = effect is None
    else:
        is_right = call.outcome in UNKNOWN or (effect is not None and effect[:2] == (call.outcome, call.reply))
    require(is_right, "clients see the results of the order", f"{call}, but the order says {effect}")
    if call.outcome in (Outcome.REPLY_LOST, Outcome.UNDECIDED):
        cell.note("lost reply")
        has_cause = cell.options.has_small_buffers or any(cell.situations[one] for one in _LOSES_REPLIES)
        has_cause |= call.outcome is Outcome.UNDECIDED and cell.situations["late operator"] > 0
        require(has_cause, "a reply is lost only with a process, a domain or a full cache", call)


def check_calls(cell: Cell, calls: list[Call]) -> None:
    """Each outcome is the one that the order implies, and the history is linearizable without regard to the order."""
    effects, history = cell.order.effects, []
    for call in calls:
        effect = effects.get(call.payload)
        if cell.reads.is_unordered(call):
            cell.note("unordered read")
            history.append(as_read(call))
            continue
        check_outcome(cell, call)
        if effect is not None and call.outcome is Outcome.ANSWERED:
            reply = call.reply.removesuffix(effect.suffix)
            history.append(Operation(call.client, effect.payload, call.invoked_us, call.replied_us, reply))
        elif effect is not None and effect.payload:
            # The call never ends. The reply that it lacks keeps the search small if there are many such calls.
            reply = effect.reply.removesuffix(effect.suffix)
            ending = (cell.world.now_us, reply) if effect.outcome is Outcome.ANSWERED else ()
            history.append(Operation(call.client, effect.payload, call.invoked_us, *ending))
    verdict = check(history, RegisterModel())
    require(verdict.is_proven, "linearizability", verdict.explain())


# -- liveness ----------------------------------------------------------------------------------------------------


def lag_of(cell: Cell, server: SimulatedServer) -> str:
    """Return how a correct member of the last epoch has not caught up, or an empty string."""
    order, context = cell.order, server.context
    slot, membership = len(order.batches), order.memberships[-1]
    if context.epoch != membership.epoch or context.delivered_slot != slot:
        return f"it has delivered slot {context.delivered_slot} of {slot}, in epoch {context.epoch}"
    if slot - context.stable_slot >= membership.rules.checkpoint_slots:
        return f"its stable checkpoint is {context.stable_slot} at slot {slot}"
    if slot - context.history.base.slot > cell.options.history_slots + 2 * CHECKPOINT_SLOTS_MAX:
        return f"it has not cut its log, which begins at slot {context.history.base.slot} of {slot}"
    status = server.core.status()
    if not status.has_state or status.executed_sequence != len(order.operations):
        return f"it has executed {status.executed_sequence} of {len(order.operations)} operations: {status}"
    if status.recovery.reason or len(server.domains.running) != 1:
        return f"it has not replaced its domain: {status}"
    if cell.options.has_short_turns and status.domains[0].domain in server.conduct.outvoted:
        return f"it keeps an outvoted domain: {status}"
    return ""


# -- memory ------------------------------------------------------------------------------------------------------


def check_memory(cell: Cell, server: SimulatedServer) -> None:
    """No collection in a core grows with what a peer merely claims. A flood has more messages than the bound."""
    bound = memory_bound(cell)
    for path, size in _collections(server.core, "core", set()):
        require(size <= bound, "bounded memory", f"{server.address}: {path} has {size} items, more than {bound}")


def memory_bound(cell: Cell) -> int:
    """Return how many items any collection may have: a fixed limit, and one for everything that was ordered."""
    order = cell.order
    return (
        FIXED_LIMIT_MAX
        + len(order.batches)
        + max(len(order.operations), sum(len(one.requests) for one in order.batches))
    )


def _collections(value: object, path: str, seen: set[int]) -> Iterator[tuple[str, int]]:
    """Yield the size of every mutable collection in product objects. Messages and the signature cache have limits."""
    if isinstance(value, dict | list | set | deque):
        yield path, len(value)
        children = [(path + "[]", one) for one in (value.values() if isinstance(value, dict) else value)]
    elif type(value).__module__.startswith(("agreement.", "replica_manager.")):
        if isinstance(value, msgspec.Struct | Signatures | tuple | Outcome):
            return
        names = getattr(value, "__dict__", None) or getattr(value, "__slots__", ())
        children = [(f"{path}.{name}", getattr(value, name, None)) for name in names if not name.startswith("__")]
    else:
        return
    for name, child in children:
        if id(child) not in seen and not isinstance(child, int | bytes | str | msgspec.Struct):
            seen.add(id(child))
            yield from _collections(child, name, seen)
