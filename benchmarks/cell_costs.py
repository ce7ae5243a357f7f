"""Compares what a request costs in several cells, by component and kind of process.

`python -m benchmarks.cell_costs SERVICE crash spare [spare@CHECKOUT …]` starts one cell per argument. In each round, it
sends the same requests to one cell after another, as `spare bench run` does. `@CHECKOUT` runs the cell from another
checkout, which must also have this module; use it to measure the effect of a change.

The output is one JSON document. Costs are sums over all rounds, divided by the number of requests. Ratios are relative
to the first cell, and are medians over the rounds.
"""

import argparse
import json
import os
import random
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from benchmarks.harness.environment import checkout_of, environment, labelled_checkout, python_command
from benchmarks.harness.load.process import FRAMED, RUBIS, LoadProcess, Start, load_command
from benchmarks.harness.meter import Component
from benchmarks.harness.native_rubis import DATA_SET
from benchmarks.harness.report import json_text, log_line
from benchmarks.harness.statistics import in_turn, median_interval
from benchmarks.harness.usage import Process, Sums, added, cpu_by_kind, difference, look_at_processes
from replica_manager.deploy.machine.network import namespaces

UP_RAMP_S = 0.5


@dataclass(frozen=True)
class LoadPlan:
    """The load of one session."""

    service: str
    clients: int
    think_time_scale: float
    session_s: float


@dataclass(frozen=True)
class Round:
    """The resources that one cell used in one session."""

    requests: int
    throughput_rps: float
    p50_ms: float
    cpu_s: Sums
    bytes_carried: Sums


class HeldCell:
    """A cell that is run by a child process; see `benchmarks.evaluation.held_cell`."""

    def __init__(self, label: str, process: subprocess.Popen[str]) -> None:
        """Wait until the cell is serving."""
        self.label = label
        self._process = process
        description = self._read()
        self._addresses: list[str] = description["addresses"]
        self._namespace: str = description["namespace"]
        self._components = [Component(**component) for component in description["components"]]

    def measure(self, plan: LoadPlan, seed: int) -> Round:
        """Run one session and return what it used."""
        before, carried = self._cpu_s(), self._carried()
        with LoadProcess(
            _load_command(self._addresses, plan, seed), self._among_clients, tells_ready=plan.service == "rubis"
        ) as load:
            result = load.run()
        time.sleep(0.1)
        requests = result["all_phases"]["requests"] if plan.service == "rubis" else result["requests_sent"]
        used, sent = difference(self._cpu_s(), before), difference(self._carried(), carried)
        return Round(requests, result["throughput_rps"], result["latency_ms"]["p50"], used, sent)

    def _among_clients(self, start: Start) -> subprocess.Popen[str]:
        return namespaces.call_in(self._namespace, start) if self._namespace else start()

    def _cpu_s(self) -> Sums:
        processes = look_at_processes()
        return added(self._use(component, processes) for component in self._components)

    def _use(self, component: Component, processes: Mapping[int, Process]) -> Sums:
        if not component.is_family:
            return {component.role: processes[component.pid].own.cpu_s}
        by_kind = cpu_by_kind(component.pid, processes)
        return {f"{component.role}, {kind}": cpu_s for kind, cpu_s in by_kind.items()}

    def _carried(self) -> Sums:
        assert self._process.stdin is not None
        self._process.stdin.write("\n")
        self._process.stdin.flush()
        return self._read()

    def _read(self) -> dict[str, Any]:
        assert self._process.stdout is not None
        line = self._process.stdout.readline()
        assert line, f"the process of the cell {self.label} has exited"
        answer: dict[str, Any] = json.loads(line)
        return answer


def _load_command(addresses: Sequence[str], plan: LoadPlan, seed: int) -> list[str]:
    options = {"clients": plan.clients, "session_s": plan.session_s}
    if plan.service != "rubis":
        return load_command(FRAMED, addresses, **options, warm_up_s=UP_RAMP_S)
    options |= {"think_time_scale": plan.think_time_scale, "up_ramp_s": UP_RAMP_S}
    return load_command(RUBIS, addresses, **options, data_set=DATA_SET, seed=seed)


@contextmanager
def held_cell(label: str, service: str, directory: Path) -> Iterator[HeldCell]:
    """Run the cell that `label` specifies: `MODE` or `MODE@CHECKOUT`."""
    mode, root = label.partition("@")[0], checkout_of(label)
    command = python_command("benchmarks.evaluation.held_cell", mode, service, str(directory))
    process = subprocess.Popen(
        command,
        env={**os.environ, "PYTHONPATH": str(root)},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    )
    try:
        yield HeldCell(label, process)
    finally:
        process.communicate()


def measure(cells: Sequence[HeldCell], plan: LoadPlan, rounds: int, seed: int) -> dict[str, list[Round]]:
    """Measure the cells in turn in each round, after one round of warm-up."""
    found: dict[str, list[Round]] = {cell.label: [] for cell in cells}
    for number in range(rounds + 1):
        for cell in in_turn(cells, number):
            result = cell.measure(plan, seed + number)
            if number:
                found[cell.label].append(result)
            log_line(f"{number}/{rounds} {cell.label}: {result.throughput_rps}/s")
    return found


def report(found: Mapping[str, Sequence[Round]]) -> dict[str, Any]:
    """Return the figures per cell."""
    first = next(iter(found))
    return {label: _figures(rounds, found[first], first) for label, rounds in found.items()}


def _figures(rounds: Sequence[Round], base: Sequence[Round], first: str) -> dict[str, Any]:
    requests = sum(row.requests for row in rounds)
    kinds = added(row.cpu_s for row in rounds)
    carried = added(row.bytes_carried for row in rounds)
    return {
        "requests": requests,
        "throughput_rps": statistics.median(row.throughput_rps for row in rounds),
        "p50_ms": statistics.median(row.p50_ms for row in rounds),
        "cpu_us": {kind: round(1e6 * seconds / requests, 1) for kind, seconds in sorted(kinds.items())},
        "cpu_us_all": round(1e6 * sum(kinds.values()) / requests, 1),
        "bytes": {kind: round(count / requests, 1) for kind, count in carried.items()},
        f"ratios to {first}": {
            "cpu": _ratio(rounds, base, lambda row: sum(row.cpu_s.values()) / row.requests),
            "throughput": _ratio(rounds, base, lambda row: row.throughput_rps),
            "bytes": _ratio(rounds, base, lambda row: sum(row.bytes_carried.values()) / row.requests),
        },
    }


def _ratio(rounds: Sequence[Round], base: Sequence[Round], value: Any) -> list[float]:
    pairs = [value(row) / value(other) for row, other in zip(rounds, base, strict=True) if value(other)]
    return [round(figure, 4) for figure in median_interval(pairs)] if pairs else []


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.cell_costs", description=__doc__)
    parser.add_argument("service", choices=("rubis", "key-value"))
    parser.add_argument("cells", nargs="+", type=labelled_checkout, help="MODE, or MODE@CHECKOUT")
    parser.add_argument("--clients", type=int, default=16)
    parser.add_argument("--think-time-scale", type=float, default=0.0, help="rubis; 0: none")
    parser.add_argument("--session-s", type=float, default=5.0)
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--seed", type=int, default=random.randrange(10**6))
    options = parser.parse_args()
    plan = LoadPlan(options.service, options.clients, options.think_time_scale, options.session_s)
    begin = environment()
    with tempfile.TemporaryDirectory(prefix="spare-costs-") as directory, ExitStack() as stack:
        cells = [
            stack.enter_context(held_cell(label, options.service, Path(directory) / str(number)))
            for number, label in enumerate(options.cells)
        ]
        found = measure(cells, plan, options.rounds, options.seed)
    end = environment()["load_average"]
    sys.stdout.write(json_text({**begin, "load_average_after": end, "cells": report(found)}))


if __name__ == "__main__":
    main()
