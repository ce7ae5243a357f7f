"""Measures a lightweight and a resilient recovery with one of the thesis's data sets, under a light RUBiS load.

The domains are child processes, because the images contain only the tiny data set.

Source: SPARE §4.5, §4.11.1.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple

from benchmarks.harness.cell import MeasuredCell
from benchmarks.harness.environment import now_us
from benchmarks.harness.load.results import LoadResult, Window, recovery_figures
from benchmarks.harness.load.rubis import MixLoad
from benchmarks.harness.report import Report
from benchmarks.recovery.phases import RecoverySteps
from benchmarks.recovery.session import AFTER_S, CHECKPOINT_TIMEOUT_S, run_for, series
from benchmarks.recovery.single import run_recovery, serving_domains, wait_until_at_rest
from benchmarks.recovery.targets import DATA_SET_KINDS
from replica_manager.admin.operations import take_checkpoint

SEED = 1


@dataclass(frozen=True)
class DataSetSettings:
    """The data set and the load."""

    data_set: str = "small"
    rate_rps: float = 5.0
    users: int = 16
    interval_s: float = 90.0
    """How long the load runs before each recovery, as a baseline."""


class _Used(NamedTuple):
    """The resources that each manager has used so far, by name."""

    peer_bytes: dict[str, int]
    cpu_s: dict[str, float]

    def since(self, before: "_Used") -> dict[str, Any]:
        return {
            "peer_bytes": {name: self.peer_bytes[name] - count for name, count in before.peer_bytes.items()},
            "manager_cpu_s": {name: round(self.cpu_s[name] - spent_s, 2) for name, spent_s in before.cpu_s.items()},
        }


class _Recovered(NamedTuple):
    steps: RecoverySteps
    quiet_since_us: int
    used: Mapping[str, Any]

    def row(self, load: LoadResult, part_bytes: int) -> dict[str, Any]:
        window = Window(self.steps.began_us, self.steps.ended_us)
        size = {"state_bytes_at_most": self.steps.parts * part_bytes, "part_bytes": part_bytes}
        return {**self.steps.row(), **size, **self.used, **recovery_figures(load, window, self.quiet_since_us)}


def measure_data_set(
    cell: MeasuredCell, settings: DataSetSettings, report: Report, save: Callable[[dict[str, Any]], None]
) -> None:
    """Run a lightweight and then a resilient recovery under a light load.

    Args:
        cell: a cell whose domains contain the data set.
        save: receives the results so far, each time there are new ones.

    Raises:
        NotInTime: the cell does not reach full redundancy.
        LoadFailed: the users stopped.
        ControlError: a recovery or the checkpoint was refused, or did not finish in time.
    """
    wait_until_at_rest(cell)
    done: list[_Recovered] = []
    part_bytes = cell.config.limits.state_part_bytes_max
    document: dict[str, Any] = {
        "data_set": settings.data_set,
        "rate_rps": settings.rate_rps,
        "served_at_start": serving_domains(cell),
    }

    def results(load: LoadResult, window: Window) -> dict[str, Any]:
        rows = [one.row(load, part_bytes) for one in done]
        return {**document, **series(load, window, rows), "manager_peak_bytes": cell.manager_peak_bytes()}

    with MixLoad(
        cell.client_addresses, cell.clients_namespace, settings.users, settings.rate_rps, SEED, settings.data_set
    ) as load:
        began_us = now_us()
        for kind in DATA_SET_KINDS:
            quiet_since_us = now_us()
            report(f"{settings.rate_rps:g} requests/s; the {kind} recovery begins in {settings.interval_s:.0f} s")
            run_for(load, settings.interval_s)
            before = _used(cell)
            steps = run_recovery(cell, report, is_resilient=kind == "resilient")
            done.append(_Recovered(steps, quiet_since_us, _used(cell).since(before)))
            save(results(load.result(), Window(began_us, now_us())))
        run_for(load, min(AFTER_S, settings.interval_s))
        ended_us = now_us()
    document = results(load.result(), Window(began_us, ended_us))
    save(document)
    checkpoint = take_checkpoint(cell.config, CHECKPOINT_TIMEOUT_S)
    save({**document, "checkpoint": {"point": checkpoint.point, "digests": dict(checkpoint.digests)}})


def _used(cell: MeasuredCell) -> _Used:
    statuses = {f"manager {status['server']}": status for status in cell.statuses()}
    return _Used(
        {name: int(status["counters"]["peer_bytes_sent"]) for name, status in statuses.items()},
        {name: float(status["cpu_seconds"]) for name, status in statuses.items()},
    )
