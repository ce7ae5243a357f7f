"""Expands a profile into stages and points, in the order in which they are measured. Does no I/O.

The systems of a stage run at the same time. Each round has one *comparison* per load, which measures all systems back
to back. Their order changes between comparisons, so that drift of the machine affects them equally.
"""

from collections.abc import Collection, Sequence
from dataclasses import dataclass

from benchmarks.evaluation.profile import IMAGES_DATA_SET, Load, Mode, Profile, ServiceName
from benchmarks.evaluation.samples import IDLE_RECOVERY
from benchmarks.harness.statistics import interleaved
from replica_manager.protocol.modes import ModeName

POINT_OVERHEAD_S = 2.0
"""The estimated time for the clients to start and to receive their last replies."""
STORE_UPDATE_BYTES = 128
"""The update size of each key-value request under the main load. It is about the size of the request."""
RECOVERY_S = 3.0
"""The estimated duration of a recovery of an empty key-value store in child processes."""


@dataclass(frozen=True)
class SystemKey:
    """Identifies a measured system: a cell in one mode, or the unreplicated service."""

    mode: Mode | ModeName
    service: ServiceName
    data_set: str
    """Empty for a service without a data set."""
    f: int
    """The number of faults tolerated; 0 for the mode `alone`."""
    batch: int
    """`U_max`, the number of updates per refresh; 0 for modes without passive replicas."""

    @property
    def key(self) -> str:
        """The name used in journal keys and directory names."""
        data_set = f"-{self.data_set}" if self.data_set else ""
        batch = f"-u{self.batch}" if self.batch else ""
        return f"{self.mode}-{self.service}{data_set}-f{self.f}{batch}"


@dataclass(frozen=True)
class LoadWork:
    """A session of client load on one system."""

    system: SystemKey
    load: Load
    session_s: float
    round: int
    is_timeline: bool = False
    """Whether the sample records CPU time as a time series."""
    update_bytes: int = 0
    """The update size of each request to the key-value store; 0 for requests that change nothing."""
    bulk: str = ""
    """Instead, a key of `BULK_REQUESTS` in `benchmarks.harness.load.framed`."""


@dataclass(frozen=True)
class RecoveryWork:
    """One recovery of an idle cell."""

    system: SystemKey


@dataclass(frozen=True)
class Point:
    """One measurement. It takes at most ten minutes at native speed, and is repeated if it is interrupted."""

    key: str
    """The key of its sample in the journal."""
    work: LoadWork | RecoveryWork
    expected_s: float
    """The estimated duration."""
    comparison: str = ""
    """The name shared by the points that are measured back to back and compared. Empty for an independent point."""

    @property
    def group(self) -> str:
        """The unit of retries: the point's comparison, or else the point itself."""
        return self.comparison or self.key


@dataclass(frozen=True)
class Stage:
    """Points that are measured while the same systems are running."""

    name: str
    systems: tuple[SystemKey, ...]
    points: tuple[Point, ...]

    def without(self, done: Collection[str]) -> Stage:
        """Return the stage with only the points that remain after `done`, and the systems that they need.

        An incomplete comparison remains in full. When a run resumes, the machine's speed may differ and the databases
        are fresh, so old and new samples are not comparable.
        """
        left = {point.group for point in self.points if point.key not in done}
        points = tuple(point for point in self.points if point.group in left)
        needed = {point.work.system for point in points}
        return Stage(self.name, tuple(system for system in self.systems if system in needed), points)


def plan(profile: Profile) -> Sequence[Stage]:
    """Return the stages of a profile, in order."""
    stages: list[Stage] = []
    if "load" in profile.parts:
        stages += [_main_stage(profile, data_set, f) for data_set in data_sets_of(profile) for f in profile.faults]
    if "scaling" in profile.parts:
        stages.append(_scaling_stage(profile))
    return stages


def modes_of(profile: Profile) -> tuple[Mode, ...]:
    """Return the modes to compare. With libvirt, omit `alone`: it never runs in a VM, so it is not comparable."""
    return tuple(mode for mode in profile.modes if mode != "alone" or profile.driver != "libvirt")


def reference_key(profile: Profile, mode: Mode, data_set: str = "") -> SystemKey:
    """Return the system that a mode's figures describe: the first `f`, batch size and (by default) data set."""
    data_set = data_set or data_sets_of(profile)[0]
    return _system(mode, profile.service, data_set, profile.faults[0], profile.batches[0])


def data_sets_of(profile: Profile) -> tuple[str, ...]:
    """Return the data sets to measure. A service without any has one with an empty name."""
    return profile.data_sets if profile.service == "rubis" else ("",)


def loads_of(profile: Profile) -> Sequence[Load]:
    """Return the loads that apply to the service. Only the auction site's clients support think time."""
    return [load for load in profile.loads if load.is_saturating or profile.service == "rubis"]


def _system(mode: Mode, service: ServiceName, data_set: str, f: int, batch: int) -> SystemKey:
    return SystemKey(mode, service, data_set, 0 if mode == "alone" else f, batch if mode == "spare" else 0)


def _key_value(profile: Profile, mode: Mode, f: int) -> SystemKey:
    return _system(mode, "key-value", "", f, profile.batches[0])


def _main_stage(profile: Profile, data_set: str, f: int) -> Stage:
    every = [
        _system(mode, profile.service, data_set, f, batch) for mode in modes_of(profile) for batch in profile.batches
    ]
    systems = tuple(dict.fromkeys(every))
    name = "-".join(filter(None, ("load", data_set, f"f{f}")))
    # Without updates, no passive replica would ever be refreshed.
    update_bytes = STORE_UPDATE_BYTES if profile.service == "key-value" else 0
    works = [
        LoadWork(system, load, profile.session_s, number, update_bytes=update_bytes)
        for number, load, system in interleaved(systems, loads_of(profile), profile.rounds)
    ]
    spare = next((system for system in systems if system.mode == "spare"), None)
    if profile.timeline_s and spare is not None:
        load = loads_of(profile)[-1]
        works.append(LoadWork(spare, load, profile.timeline_s, 0, is_timeline=True, update_bytes=update_bytes))
    points = [_load_point(work, profile.up_ramp_s, name) for work in works]
    if data_set not in ("", IMAGES_DATA_SET) and spare is not None:  # `spare bench recovery` has that data set.
        points.append(Point(f"{IDLE_RECOVERY}{spare.key}", RecoveryWork(spare), RECOVERY_S))
    return Stage(name, systems, tuple(points))


def _scaling_stage(profile: Profile) -> Stage:
    modes = [mode for mode in profile.modes if mode != "alone"]
    systems = tuple(_key_value(profile, mode, f) for mode in modes for f in profile.scaling_faults)
    turns = interleaved(systems, (profile.scaling_load,), min(profile.rounds, profile.scaling_rounds))
    works = [LoadWork(system, load, profile.scaling_session_s, number) for number, load, system in turns]
    return Stage("scaling", systems, tuple(_load_point(work, 0.5, "scaling", "scaling/") for work in works))


def _load_point(work: LoadWork, ramp_s: float, stage: str, prefix: str = "") -> Point:
    name = f"{work.load.key}/{'timeline' if work.is_timeline else f'round-{work.round}'}"
    seconds = ramp_s + work.session_s + POINT_OVERHEAD_S
    return Point(f"{prefix}{work.system.key}/{name}", work, seconds, comparison=f"{stage}/{name}")
