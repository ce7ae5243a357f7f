"""Fixed seeds of the simulation, and planted faults that drawn steps must find."""

from collections import Counter
from contextlib import nullcontext
from itertools import filterfalse

import pytest
from msgspec.structs import replace

from replica_manager.deploy.hosts import safety
from replica_manager.deploy.hosts.recovery import turn
from replica_manager.state import starting
from replica_manager.state.standby import decisions, roles
from replica_manager.state.standby.sites import SeenStandby
from tests.restores.mishaps import MISHAPS
from tests.restores.simulated.cells import Cell
from tests.restores.simulated.run import is_staged, simulate
from tests.restores.simulated.sites import SimulatedSites
from tests.restores.simulated.world import SimulatedWorld
from tests.restores.steps import COMMANDS, ONLY_WITH_FILES
from tests.restores.world import STUCK, Result
from tests.tiers import long, sample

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


def begin_again_with_the_key(site: turn.Site, candidates, next_turn=turn._next_turn):
    found = next_turn(site, candidates)
    return replace(found, step="reinstall") if found.step == "copy_key" else found


CANARIES = {
    "replies compare only positions": (Cell, "may_reply", reply_by_position, "O2: replies wait"),
    "blank disks make a new cell": (starting, "decide_start", start_without_evidence, "O5|O2: .* is a standby"),
    "a lost standby looks promoted": (SimulatedSites, "look_at_standby", take_for_promoted, "O[234]"),
    "no rehearsal": (SimulatedSites, "rehearse", lambda self, *_, **__: self._standby.position, "O[34]"),
    "a timeline drops updates": (Cell, "begin_timeline", lambda self: self.change(kept_after=self.position), "O[36]"),
    "a promotion has no doubts": (decisions, "_doubt_about_standby", lambda *_: "", "O1: a promotion"),
    "a detachment has no doubts": (decisions, "_doubt_about_primary", lambda *_: "", "O2: .* removable"),
    "a hint hides the loss": (starting, "decide_start", advise_without_warning, "O[15]"),
    "any member may be replaced": (safety, "_check_replacement", lambda *_: None, "O[13]"),
    "any host may be renewed": (turn, "choose", lambda _record, _hosts, _findings, servers: min(servers), "K8"),
    "a turn trusts its record": (turn, "_can_continue", lambda *_: True, "K8"),
    "a turn begins again with its key": (turn, "_next_turn", begin_again_with_the_key, "K9"),
    "any cell may start": (roles, "check_start", lambda *_, **__: None, "O2"),
}
FIRST_SEEDS = {"a promotion has no doubts": 257}
"""In some earlier seeds, this fault breaks O2 before it can break O1."""


@pytest.mark.parametrize("name", MISHAPS)
def test_a_mishap_breaks_no_rule(name: str) -> None:
    mode, steps = MISHAPS[name]
    simulate(0, mode, steps.split("; "))


@pytest.mark.parametrize(
    ("mode", "steps"),
    [
        ("pbft", "a: stop_majority; a: standby promote OTHER --accept-loss @{}"),
        ("spare", "a: standby promote OTHER @{}; b: put_back; b: cell up"),
        ("spare", "a: standby promote OTHER @{}; a: lose_records; a: cell down; a: cell up --fresh; a: write"),
        ("spare", "a: standby promote OTHER @{}; b: standby create OTHER --fresh; b: write; b: standby promote OTHER"),
    ],
)
def test_a_resumed_promotion_says_only_what_it_knows(mode: str, steps: str) -> None:
    first = "b: cell up; b: copy_files; a: cell up; a: write; a: standby create OTHER --fresh"
    for point in range(1, 14):
        simulate(0, mode, f"{first}; {steps.format(point)}; a: standby promote OTHER".split("; "))


@pytest.mark.parametrize("mode", ["spare", "pbft"])
@pytest.mark.parametrize("step", ["state import FILE --fresh", "restore FILE --fresh", "cell up; b: service upgrade"])
def test_an_unfinished_standby_gets_no_other_state(mode: str, step: str) -> None:
    first = "b: cell up; b: write; b: state export FILE; b: cell down; a: cell up; a: write"
    last = f"b: {step}; a: cell down; a: standby promote OTHER --accept-loss"
    for point in range(1, 16):
        simulate(0, mode, f"{first}; a: standby create OTHER --fresh @{point}; {last}".split("; "))


@pytest.mark.slow
@pytest.mark.parametrize("seeds", [range(300), long(range(300, 10_000))], ids=["few", "many"])
def test_no_sequence_breaks_a_rule(seeds: range) -> None:
    counts = sum(map(simulate, filterfalse(is_staged, seeds)), Counter())
    assert all(counts[f"{name}: done"] for name in COMMANDS if name not in ONLY_WITH_FILES)
    assert all(counts[f"standby {name}: interrupted"] for name in ("create", "promote", "detach"))
    assert counts["hints followed"] > len(seeds)


@pytest.mark.slow
@pytest.mark.parametrize("name", sample(CANARIES, every=4))
def test_a_planted_fault_is_found(name: str, monkeypatch) -> None:
    *fault, rule = CANARIES[name]
    monkeypatch.setattr(*fault)
    with pytest.raises(AssertionError, match=f"^({rule})"):
        list(map(simulate, filterfalse(is_staged, range(FIRST_SEEDS.get(name, 0), 2000))))


@pytest.mark.parametrize(
    ("event", "output", "may_wait"),
    [
        ("stop_server", "server 0: returning; waiting for server 1", True),
        ("stop_server", "server 0: returning; waiting for server 1\nserver 0: degraded", False),
        ("stop_server", "", False),
        ("write", "server 0: returning; waiting for server 1", False),
        ("lose_disks", "server 1: learning", True),
        ("lose_server", "server 1: learning", False),
    ],
)
def test_a_command_may_wait_only_for_a_true_reason(event: str, output: str, may_wait: bool, monkeypatch) -> None:
    def hang(world, step, meanwhile, run=SimulatedWorld.run):
        return Result(STUCK, output) if step.has("join") else run(world, step, meanwhile)

    monkeypatch.setattr(SimulatedWorld, "run", hang)
    with nullcontext() if may_wait else pytest.raises(AssertionError, match=r"^O7"):
        simulate(0, "spare", ["a: cell up", f"a: {event}", "a: server join 1"])


def test_a_follower_leaves_a_new_cell_in_the_place_of_a_stopped_primary_alone() -> None:
    first = "a: cell up; a: state export FILE --overwrite --no-load; a: write; a: standby create OTHER"
    apart = "a: cell down; b: cell down; a: standby follow OTHER; a: lose_records; a: restore FILE --fresh"
    for seed in range(8):
        steps = f"{first}; a: standby promote OTHER @10; {apart}; b: cell up; a: write; a: standby promote OTHER"
        simulate(seed, "spare", steps.split("; "))
