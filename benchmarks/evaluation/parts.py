"""Runs the fault or recovery benchmark for one point of the evaluation. Its report becomes the sample."""

from pathlib import Path
from typing import Any

from benchmarks.evaluation.matrix import CrashWork, LatencyWork, RecoveryWork
from benchmarks.evaluation.profile import Profile
from benchmarks.faults.run import FaultBenchmark, FaultSettings
from benchmarks.faults.throughput import ThroughputSettings
from benchmarks.harness.report import Report
from benchmarks.recovery.run import RecoveryBenchmark, RecoverySettings
from benchmarks.recovery.session import SessionSettings

CRASH = ThroughputSettings(saturation_s=2.0, before_s=2, after_s=3)


def measure_part(
    work: LatencyWork | CrashWork | RecoveryWork, profile: Profile, directory: Path, images: Path, report: Report
) -> dict[str, Any]:
    """Measure one point, and return the benchmark's report.

    Raises:
        ControlError, ImageError, NetworkError: a cell cannot be started.
        NotInTime, LoadFailed, RequestFailed: the measurement failed.
    """
    match work:
        case LatencyWork(series):
            return FaultBenchmark(
                FaultSettings(
                    directory,
                    images,
                    profile.driver,
                    parts=("latency",),
                    services=(profile.fault_service,),
                    sizes=(series.updates_max,),
                    modes=(series.passive_mode,),
                    faults=(series.fault,),
                    samples=series.samples,
                ),
                report,
            ).run()
        case CrashWork(rounds):
            throughput = ThroughputSettings(CRASH.clients, CRASH.saturation_s, CRASH.before_s, CRASH.after_s, rounds)
            settings = FaultSettings(
                directory, images, profile.driver, parts=("throughput",), services=("key-value",), throughput=throughput
            )
            return FaultBenchmark(settings, report).run()
        case RecoveryWork():
            session = SessionSettings(
                profile.recoveries,
                profile.recovery_interval_s,
                profile.recovery_users,
                profile.recovery_saturation_s,
                profile.recovers_at_saturation,
            )
            recovery = RecoverySettings(directory, images, profile.driver, ("load",), session)
            return RecoveryBenchmark(recovery, report).run(is_fresh=True)
