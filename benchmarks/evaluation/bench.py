"""Starts what a stage needs, and dispatches each of its points to the module that measures it."""

import zlib
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from typing import Any

import msgspec

from benchmarks.evaluation.load_run import measure, measure_recovery
from benchmarks.evaluation.matrix import LoadWork, Point, RecoveryWork, Stage, SystemKey
from benchmarks.evaluation.profile import Load, Profile
from benchmarks.evaluation.services import Service, prepared
from benchmarks.evaluation.systems import CellSystem, Place, System, remove_all_systems, running
from benchmarks.harness.load.results import LoadFailed
from benchmarks.harness.report import Report
from benchmarks.harness.run_directory import databases_of

WARM_UP_LOAD = Load(16, 0.0)


class StageBench:
    """The running systems of one stage. Implements `Bench`."""

    def __init__(self, profile: Profile, place: Place, report: Report) -> None:
        """Create a bench without systems; `open_bench` starts them."""
        self._profile = profile
        self._place = place
        self._report = report
        self.systems: dict[SystemKey, System] = {}

    def measure(self, point: Point) -> Any:
        match point.work:
            case LoadWork() as work:
                for system in self.systems.values():
                    system.wait_until_ready()  # A repair in one system must not slow down the measured one.
                # The seed omits the system's name: all systems get the same requests in a round, and each load and
                # round gets different ones.
                seed = zlib.crc32(point.key.partition("/")[2].encode())
                return msgspec.to_builtins(measure(self.systems[work.system], work, self._profile, seed))
            case RecoveryWork() as work:
                system = self.systems[work.system]
                assert isinstance(system, CellSystem), work.system
                return measure_recovery(system, self._report)

    def warm_up(self, key: SystemKey) -> None:
        """Fill the caches of a fresh auction site with one saturating session, which is not recorded.

        Raises:
            LoadFailed: requests failed. Failures count even during the warm-up.
        """
        self._report(f"warming up {key.key}")
        work = LoadWork(key, WARM_UP_LOAD, self._profile.session_s, round=0)
        if failed := measure(self.systems[key], work, self._profile, seed=0).failed_requests:
            raise LoadFailed(f"{failed} requests failed while {key.key} warmed up")


@contextmanager
def open_bench(stage: Stage, profile: Profile, place: Place, report: Report) -> Iterator[StageBench]:
    """Start the systems that the points of a stage need, and remove them when the block ends.

    Args:
        stage: must have at least one point.
        profile: the settings that all points share.
        place: where and how the systems run.

    Raises:
        ControlError, NotInTime, ServiceFailed: a system did not start. A retry may succeed.
        ImageError, NetworkError, MissingProgram: a system cannot start on this machine.
    """
    # A failed attempt may have left a system that it could not remove.
    remove_all_systems(place.directory)
    databases = databases_of(place.directory)
    with ExitStack() as stack:
        bench = StageBench(profile, place, report)
        services: dict[tuple[str, str], Service] = {}
        for key in stage.systems:
            kind = (key.service, key.data_set)
            if kind not in services:
                services[kind] = stack.enter_context(prepared(*kind, place.driver, place.images, report, databases))
            # The key-value service is here to isolate agreement and voting, which its echoes would otherwise bypass.
            own_place = replace(place, orders_reads=key.service == "key-value")
            bench.systems[key] = stack.enter_context(running(key, services[kind], own_place, report))
            if key.service == "rubis":
                bench.warm_up(key)
        yield bench
