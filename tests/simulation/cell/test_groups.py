"""The real `WriteGroups` in front of a simulated best-effort cell with its faults (W1).

To the managers, an envelope is one request. The simulated service therefore gets it as one write of all its members'
names, which is nondeterministic if any member is. `tests/groups/checker.py` covers the adapter.
"""

from dataclasses import replace
from functools import partial
from itertools import count, islice

import pytest

from exec_wrapper.protocol import groups
from replica_manager.intake import write_groups
from replica_manager.intake.write_groups import OnDecided, WriteGroups
from replica_manager.protocol.requests import Outcome
from tests.simulation.cell.client import SimulatedClient
from tests.simulation.cell.options import CLIENT_TABLE_ENTRIES_MAX, draw_without_reads, quiet
from tests.simulation.cell.rules import RuleBroken, require
from tests.simulation.cell.run import Run
from tests.simulation.cell.settled_model import SettledModel

pytestmark = [pytest.mark.slow, pytest.mark.long]


class GroupedClient(SimulatedClient):
    """A connection of a proxy."""

    writes: WriteGroups
    outcomes: dict[bytes, Outcome | None]
    odd_command = b"salt"
    _is_waiting = False

    @property
    def is_done(self) -> bool:
        return super().is_done and not self._is_waiting

    def _next(self) -> None:
        if self._left and self._client is not None and not self._is_waiting:
            self._left -= 1
            is_odd = self._world.random.random() < self.nondeterministic_share
            name = b"<%d%s>" % (len(self.outcomes), b"?" * is_odd)
            self._is_waiting, self.outcomes[name] = True, None
            self.writes.submit(b"POST " + name, self._order, partial(self._end, name))

    def _order(self, payload: bytes, on_decided: OnDecided) -> None:
        assert self._operation is None, "a client id has one request at a time"
        self._members, self._on_decided = groups.decode_envelope(payload), on_decided
        names = b"".join(one.removeprefix(b"POST ") for one in self._members or [payload])
        self._history.events["group"] += bool(self._members)
        self.send(b"%s k0 %s" % (self.odd_command if b"?" in names else b"set", names))

    def _finish(self) -> None:
        ended, self._operation = self._operation, None
        outcome = Outcome.SKIPPED if ended.is_skipped else Outcome.REPLY_LOST if ended.is_lost else ended.failure
        self._on_decided(outcome or Outcome.ANSWERED, b"" if outcome else groups.encode_replies(self._members or []))

    def _end(self, name: bytes, outcome: Outcome, _reply: bytes) -> None:
        require(self.outcomes[name] is None, "one outcome", name)
        self._is_waiting, self.outcomes[name] = False, outcome
        self._world.after(self._world.random.randrange(self._think_us // 10), self._next)


def run_grouped(run: Run) -> None:
    world, outcomes = run.world, {}
    writes = WriteGroups(lambda: True, lambda: world.now_us / 1000, lambda s, action: world.after(int(s * 1e6), action))
    for client in run.clients:
        client.__class__ = GroupedClient
        client.writes, client.outcomes = writes, outcomes
    run.go()
    written = b"".join(
        value for _, _, value in SettledModel(run.history, run.options.mode, CLIENT_TABLE_ENTRIES_MAX).writes
    )
    for name, outcome in outcomes.items():
        allowed = {Outcome.ANSWERED: [1], Outcome.VOID: [0], Outcome.SKIPPED: [0]}.get(outcome, [0, 1])
        require(written.count(name) in allowed, "a member takes effect as its client was told", (name, outcome))


@pytest.mark.parametrize("seed", [*islice((one for one in count() if draw_without_reads(one).is_best_effort), 6)])
def test_each_member_takes_effect_at_most_once(seed: int) -> None:
    run = Run(seed, replace(draw_without_reads(seed), clients=6, requests_per_client=60, think_us=400_000))
    run_grouped(run)
    assert run.history.events["group"]


def test_repeating_the_members_of_a_disputed_group_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    options = replace(quiet(1), is_upgraded=True, is_best_effort=True, clients=6, nondeterministic_shares=(0.3,))
    monkeypatch.setattr(GroupedClient, "odd_command", b"stamp")
    run_grouped(Run(1, options))
    monkeypatch.setattr(write_groups, "WITHOUT_EFFECT", {*write_groups.WITHOUT_EFFECT, Outcome.DISPUTED})
    with pytest.raises(RuleBroken, match="a member takes effect"):
        run_grouped(Run(1, options))
