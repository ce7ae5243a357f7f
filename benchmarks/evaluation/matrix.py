"""Which points a profile has, and in which order they are measured.  Pure.

Systems of one stage are up at the same time.  A round has a comparison for every load: all of them measured one right
after the other, in changing order, so that what changes on the machine meanwhile hits all of them alike.
"""

from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, replace

from benchmarks.evaluation.profile import LatencySeries, Load, Mode, Profile, ServiceName
from benchmarks.harness.statistics import balanced_orders

POINT_OVERHEAD_S = 2.0
"""Clients start, and end with their last replies."""
STORE_UPDATE_BYTES = 128
"""Of every request of the key-value store's clients under the main load; about as long as the request."""
GROWTH_RAMP_S = 0.5
GROWTH_OVERHEAD_S = 1.0
RECOVERY_S = 3.0
"""One of the key-value store in child processes, without a state."""
STATE_S_PER_MIB = 0.1
"""To recover it; and once more to fill it."""
UPDATE_S = 0.03
"""Two bids, an update that is applied alone, and one in a batch."""
FAULT_S = 5.0
"""One fault and its repair, `U_max` = 100."""


@dataclass(frozen=True)
class SystemKey:
    """One system that requests are sent to."""

    mode: Mode
    service: ServiceName
    data_set: str
    """Empty for a service that has none."""
    f: int
    """Faults tolerated; 0 for `alone`."""
    batch: int
    """`U_max`; 0 for modes without passive domains."""
    state_bytes: int = 0
    """With what the key-value store is filled before anything is measured."""

    @property
    def key(self) -> str:
        """Stable name."""
        data_set = f"-{self.data_set}" if self.data_set else ""
        batch = f"-u{self.batch}" if self.batch else ""
        state = f"-{self.state_bytes >> 20}mib" if self.state_bytes else ""
        return f"{self.mode}-{self.service}{data_set}-f{self.f}{batch}{state}"


@dataclass(frozen=True)
class LoadWork:
    """Clients on one system."""

    system: SystemKey
    load: Load
    session_s: float
    round: int
    is_timeline: bool = False
    """Whether CPU time is to be recorded over time."""
    update_bytes: int = 0
    """Of every request, if clients of the key-value store are to change something."""


@dataclass(frozen=True)
class GrowthWork:
    """Requests of one size, and updates of another, on one system."""

    system: SystemKey
    payload_bytes: int
    update_bytes: int
    """0: requests change nothing, and replies are as long as they."""
    clients: int
    session_s: float
    round: int


@dataclass(frozen=True)
class StateWork:
    """A recovery with a state of one size."""

    system: SystemKey
    round: int


@dataclass(frozen=True)
class UpdateWork:
    """What a request and its update cost, without a cell."""

    data_set: str
    batch: int
    """Updates that are applied at once: `U_max`, as in a cell."""
    batches: int
    round: int


@dataclass(frozen=True)
class LatencyWork:
    """Faults at one point of the fault benchmark."""

    series: LatencySeries


@dataclass(frozen=True)
class CrashWork:
    """Throughput after the crash of an active domain."""

    rounds: int


@dataclass(frozen=True)
class RecoveryWork:
    """Proactive recoveries under load."""

    repeat: int


Work = LoadWork | GrowthWork | StateWork | UpdateWork | LatencyWork | CrashWork | RecoveryWork


@dataclass(frozen=True)
class Point:
    """One measurement; takes at most ten minutes, and is made again if it is interrupted."""

    key: str
    """Stable: what the journal knows it by."""
    work: Work
    expected_s: float
    """Roughly how long it takes."""
    comparison: str = ""
    """The same for all that are compared with it, one right after the other; empty: it stands alone."""

    @property
    def group(self) -> str:
        """What is measured as a whole, or again as a whole."""
        return self.comparison or self.key


@dataclass(frozen=True)
class Stage:
    """Points that are measured while the same systems are up."""

    name: str
    systems: tuple[SystemKey, ...]
    points: tuple[Point, ...]

    def without(self, done: Collection[str]) -> "Stage":
        """Return what is left of it, with the systems that are needed for that.

        All of a comparison that is not complete: a day later the machine is another one, and databases are fresh.
        """
        left = {point.group for point in self.points if point.key not in done}
        points = tuple(point for point in self.points if point.group in left)
        needed = {point.work.system for point in points if isinstance(point.work, LoadWork | GrowthWork | StateWork)}
        return Stage(self.name, tuple(system for system in self.systems if system in needed), points)


def plan(profile: Profile) -> Sequence[Stage]:
    """Return everything that a profile measures, in order."""
    stages: list[Stage] = []
    if "load" in profile.parts:
        stages += [_main_stage(profile, data_set, f) for data_set in _data_sets(profile) for f in profile.faults]
    if "scaling" in profile.parts:
        stages.append(_scaling_stage(profile))
    if "growth" in profile.parts and "spare" in profile.modes:
        stages += [_growth_stage(profile), _state_stage(profile)]
    # The thesis's service alone has a database.
    if "updates" in profile.parts and profile.service == "rubis":
        stages += [Stage(f"updates-{name}", (), tuple(_update_points(profile, name))) for name in _data_sets(profile)]
    if "faults" in profile.parts:
        stages.append(Stage("faults", (), tuple(_fault_points(profile))))
    if "recovery" in profile.parts and profile.service == "rubis":
        stages.append(Stage("recovery", (), tuple(_recovery_points(profile))))
    return stages


def modes_of(profile: Profile) -> tuple[Mode, ...]:
    """Return the modes that can be compared: the service alone is never in an emulated machine."""
    return tuple(mode for mode in profile.modes if mode != "alone" or profile.driver != "libvirt")


def reference_key(profile: Profile, mode: Mode) -> SystemKey:
    """Return the system of a mode that figures are about."""
    return _system(profile, mode, profile.service, _data_sets(profile)[0], profile.faults[0], profile.batches[0])


def interleaved(
    systems: Sequence[SystemKey], loads: Sequence[Load], rounds: int
) -> Iterator[tuple[int, Load, SystemKey]]:
    """Return rounds of all loads on all systems, which take turns in balanced orders under every load."""
    orders = balanced_orders(len(systems))
    for number in range(rounds if systems else 0):
        for index, load in enumerate(loads):
            for place in orders[(number + index) % len(orders)]:
                yield number, load, systems[place]


def _data_sets(profile: Profile) -> tuple[str, ...]:
    return profile.data_sets if profile.service == "rubis" else ("",)


def _loads(profile: Profile) -> Sequence[Load]:
    """Return the loads that the service's clients know: only users of the auction site think."""
    return [load for load in profile.loads if load.is_saturating or profile.service == "rubis"]


def _system(profile: Profile, mode: Mode, service: ServiceName, data_set: str, f: int, batch: int) -> SystemKey:
    return SystemKey(mode, service, data_set, 0 if mode == "alone" else f, batch if mode == "spare" else 0)


def _main_stage(profile: Profile, data_set: str, f: int) -> Stage:
    every = [
        _system(profile, mode, profile.service, data_set, f, batch)
        for mode in modes_of(profile)
        for batch in profile.batches
    ]
    systems = tuple(dict.fromkeys(every))
    name = "-".join(filter(None, ("load", data_set, f"f{f}")))
    # Otherwise no passive domain would ever be woken.
    update_bytes = STORE_UPDATE_BYTES if profile.service == "key-value" else 0
    works = [
        LoadWork(system, load, profile.session_s, number, update_bytes=update_bytes)
        for number, load, system in interleaved(systems, _loads(profile), profile.rounds)
    ]
    spare = next((system for system in systems if system.mode == "spare"), None)
    if profile.timeline_s and spare is not None:
        load = _loads(profile)[-1]
        works.append(LoadWork(spare, load, profile.timeline_s, 0, is_timeline=True, update_bytes=update_bytes))
    return Stage(name, systems, tuple(_load_point(work, profile.up_ramp_s, name) for work in works))


def _scaling_stage(profile: Profile) -> Stage:
    modes = [mode for mode in profile.modes if mode != "alone"]
    systems = tuple(
        _system(profile, mode, "key-value", "", f, profile.batches[0])
        for mode in modes
        for f in profile.scaling_faults
    )  # fmt: skip
    turns = interleaved(systems, (profile.scaling_load,), min(profile.rounds, profile.scaling_rounds))
    works = [LoadWork(system, load, profile.scaling_session_s, number) for number, load, system in turns]
    return Stage("scaling", systems, tuple(_load_point(work, 0.5, "scaling", "scaling/") for work in works))


def _growth_stage(profile: Profile) -> Stage:
    """Cost against f, the size of requests, and the size of updates: one changes, the others are as they were."""
    by_f = {f: _system(profile, "spare", "key-value", "", f, profile.batches[0]) for f in profile.scaling_faults}
    first = by_f[profile.scaling_faults[0]]
    shapes = [(system, profile.growth_payload_bytes, 0) for system in by_f.values()]
    shapes += [(first, size, 0) for size in profile.growth_sizes]
    shapes += [(first, min(profile.growth_sizes), size) for size in profile.growth_sizes]
    shapes = list(dict.fromkeys(shapes))
    points = []
    for number in range(min(profile.rounds, profile.growth_rounds)):
        shift = number % len(shapes)
        for system, payload, update in (*shapes[shift:], *shapes[:shift]):
            work = GrowthWork(system, payload, update, profile.growth_clients, profile.growth_session_s, number)
            key = f"growth/{system.key}/request-{payload}-update-{update}/round-{number}"
            points.append(Point(key, work, GROWTH_RAMP_S + work.session_s + GROWTH_OVERHEAD_S))
    return Stage("growth", tuple(by_f.values()), tuple(points))


def _state_stage(profile: Profile) -> Stage:
    f = profile.scaling_faults[0]
    one = _system(profile, "spare", "key-value", "", f, profile.batches[0])
    systems = tuple(replace(one, state_bytes=mib << 20) for mib in profile.growth_states_mib)
    points = []
    for number in range(min(profile.rounds, profile.growth_rounds)):
        shift = number % len(systems)
        for system in (*systems[shift:], *systems[:shift]):
            seconds = RECOVERY_S + (system.state_bytes >> 20) * (STATE_S_PER_MIB if number else 2 * STATE_S_PER_MIB)
            points.append(Point(f"growth/{system.key}/recovery/round-{number}", StateWork(system, number), seconds))
    return Stage("growth-state", systems, tuple(points))


def _load_point(work: LoadWork, ramp_s: float, stage: str, prefix: str = "") -> Point:
    name = f"{work.load.key}/{'timeline' if work.is_timeline else f'round-{work.round}'}"
    seconds = ramp_s + work.session_s + POINT_OVERHEAD_S
    return Point(f"{prefix}{work.system.key}/{name}", work, seconds, comparison=f"{stage}/{name}")


def _update_points(profile: Profile, data_set: str) -> Iterator[Point]:
    for number in range(profile.rounds):
        work = UpdateWork(data_set, profile.batches[0], profile.update_batches_per_round, number)
        yield Point(f"updates/{data_set}/round-{number}", work, 1 + UPDATE_S * work.batch * work.batches)


def _fault_points(profile: Profile) -> Iterator[Point]:
    for series in profile.latency:
        seconds = series.samples * FAULT_S * (1 + series.updates_max / 500)
        key = f"faults/latency/{series.passive_mode}-u{series.updates_max}-{series.fault}"
        yield Point(key, LatencyWork(series), 10 + seconds)
    if profile.crash_rounds:
        yield Point("faults/crash", CrashWork(profile.crash_rounds), 20 + 2 * 10.0 * profile.crash_rounds)


def _recovery_points(profile: Profile) -> Iterator[Point]:
    loads_s = 5 * profile.recovery_saturation_s
    for number in range(profile.recovery_repeats):
        seconds = 40 + loads_s + (profile.recoveries + 1) * (2 * profile.recovery_interval_s)
        yield Point(f"recovery/{number}", RecoveryWork(number), seconds)
