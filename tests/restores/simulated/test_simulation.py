"""Fixed seeds of the simulation, and planted faults that drawn steps must find."""

from collections import Counter

import pytest

from replica_manager.records.standby_pair import Records
from replica_manager.state import starting
from replica_manager.state.standby import decisions
from replica_manager.state.standby.sites import SeenStandby
from tests.restores.mishaps import MISHAPS
from tests.restores.simulated.cells import Cell
from tests.restores.simulated.run import simulate
from tests.restores.simulated.sites import SimulatedSites
from tests.restores.steps import COMMANDS
from tests.tiers import long

_look_at_standby, _decide_start = SimulatedSites.look_at_standby, starting.decide_start


def reply_by_position(cell: Cell, standby: Cell) -> bool:
    return not cell.files.waits or (standby.runs and standby.is_standby and standby.position >= cell.position)


def take_for_promoted(sites: SimulatedSites, pair) -> SeenStandby:
    seen = _look_at_standby(sites, pair)
    return seen if seen.link else SeenStandby("promoted")


def start_without_evidence(facts: starting.StartFacts, **flags) -> starting.Start:
    return _decide_start(starting.StartFacts(facts.name, facts.disks), **flags)


def advise_without_warning(facts: starting.StartFacts, **flags) -> starting.Start:
    try:
        return _decide_start(facts, **flags)
    except starting.StartRefused:
        raise starting.StartRefused("the cell cannot start", "add --fresh") from None


CANARIES = {
    "replies compare only positions": (Cell, "may_reply", reply_by_position, "O2: replies wait"),
    "blank disks make a new cell": (starting, "decide_start", start_without_evidence, "O5|O2: .* is a standby"),
    "a lost standby looks promoted": (SimulatedSites, "look_at_standby", take_for_promoted, "O[234]"),
    "no rehearsal": (SimulatedSites, "rehearse", lambda self, *_, **__: self._standby.position, "O[34]"),
    "a timeline drops updates": (Cell, "begin_timeline", lambda self: self.change(kept_after=self.position), "O[36]"),
    "a promotion has no doubts": (decisions, "_doubt_about_standby", lambda *_: "", "O1: a promotion"),
    "a detachment has no doubts": (decisions, "_doubt_about_primary", lambda *_: "", "O2: .* removable"),
    "a hint hides the loss": (starting, "decide_start", advise_without_warning, "O[15]"),
    "any cell may start": (Records, "require_may_start", lambda *_, **__: None, "O2"),
}


@pytest.mark.parametrize("name", MISHAPS)
def test_a_mishap_breaks_no_rule(name: str) -> None:
    mode, steps = MISHAPS[name]
    simulate(0, mode, steps.split("; "))


@pytest.mark.slow
@pytest.mark.parametrize("seeds", [range(300), long(range(300, 10_000))], ids=["few", "many"])
def test_no_sequence_breaks_a_rule(seeds: range) -> None:
    counts = sum(map(simulate, seeds), Counter())
    assert all(counts[f"{name}: done"] for name in COMMANDS)
    assert all(counts[f"standby {name}: interrupted"] for name in ("create", "promote", "detach"))
    assert counts["hints followed"] > len(seeds)


@pytest.mark.slow
@pytest.mark.parametrize("name", CANARIES)
def test_a_planted_fault_is_found(name: str, monkeypatch) -> None:
    *fault, rule = CANARIES[name]
    monkeypatch.setattr(*fault)
    with pytest.raises(AssertionError, match=f"^({rule})"):
        list(map(simulate, range(2000)))
