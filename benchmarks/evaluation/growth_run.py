"""Measures one point of cost growth: a load with one request and update size, or a recovery with one state size."""

import os
import time
from collections.abc import Sequence

from benchmarks.evaluation.load_run import MARGIN_S
from benchmarks.evaluation.matrix import GROWTH_RAMP_S, GrowthWork
from benchmarks.evaluation.meter import Component, Meter, load_average
from benchmarks.evaluation.samples import GrowthSample, StateSample
from benchmarks.evaluation.systems import CellSystem
from benchmarks.harness.load.process import FRAMED, LoadProcess, load_command
from benchmarks.harness.report import Report
from benchmarks.recovery.large_state import fill
from benchmarks.recovery.single import run_recovery, wait_until_at_rest

VALUE_BYTES = 65_536
"""The size of the values that make up the state. Large values fill the store with few requests."""
IDLE_S = 1.0
"""How long the idle traffic between servers is measured."""


def measure_growth(system: CellSystem, work: GrowthWork) -> GrowthSample:
    """Run the load of `work`, and count what the managers and witnesses use.

    Raises:
        NotInTime: the system does not become ready.
        LoadFailed: the load process exited without a result.
    """
    system.wait_until_ready()
    before_load = load_average()
    command = load_command(
        FRAMED,
        # Use all servers: in a real cell, many clients are not connected to the leader.
        system.cell.addresses,
        clients=work.clients,
        warm_up_s=GROWTH_RAMP_S,
        session_s=work.session_s,
        payload_bytes=work.payload_bytes,
        update_bytes=work.update_bytes,
        wait=True,
    )
    limit_s = GROWTH_RAMP_S + work.session_s + MARGIN_S
    os.sync()  # Otherwise this session would pay for the previous system's unflushed writes.
    with LoadProcess(command, system.among_clients, tells_ready=True, timeout_s=limit_s) as load:
        counted = system.cell.counters()
        with Meter(managers_and_witnesses(system)) as meter:
            clients = load.run()
        counted = {name: value - counted[name] for name, value in system.cell.counters().items()}
    return GrowthSample(
        f=work.system.f,
        payload_bytes=work.payload_bytes,
        update_bytes=work.update_bytes,
        round=work.round,
        requests=clients["requests_sent"],
        failed_requests=clients["failed_requests"],
        throughput_rps=clients["throughput_rps"],
        window_s=round(meter.window_s, 3),
        cpu_s=round(sum(use.cpu_s for use in meter.uses()), 3),
        network_bytes=int(counted["peer_bytes_sent"]),
        frames=int(counted["peer_frames_sent"]),
        slots=int(counted["slots"]),
        log_bytes=int(counted["log_bytes"]),
        syncs=int(counted["syncs"]),
        load_average=before_load,
        steal_percent=meter.steal_percent,
    )


def fill_state(system: CellSystem, report: Report) -> None:
    """Write `state_bytes` of values to the system's key-value store, for the recoveries that follow.

    Raises:
        NotInTime: the system does not become ready.
        LoadFailed: a write failed.
    """
    system.wait_until_ready()
    report(f"filling {system.key.key}")
    fill(system.cell, system.key.state_bytes // VALUE_BYTES, VALUE_BYTES, report)
    wait_until_at_rest(system.cell)


def measure_recovery(system: CellSystem, number: int, report: Report) -> StateSample:
    """Measure one lightweight recovery of an idle system, after `fill_state`. `number` is the round.

    Raises:
        ControlError: the recovery cannot be started, or does not finish in time.
        NotInTime: the system does not become idle.
    """
    wait_until_at_rest(system.cell)
    before_load = load_average()
    idle_bytes_per_s = _idle_bytes_per_s(system)
    began_s, before_bytes = time.monotonic(), _peer_bytes(system)
    with Meter(managers_and_witnesses(system)) as meter:
        steps = run_recovery(system.cell, report)
    sent_bytes, passed_s = _peer_bytes(system) - before_bytes, time.monotonic() - began_s
    return StateSample(
        f=system.key.f,
        state_bytes=system.key.state_bytes,
        part_bytes=system.cell.config.limits.state_part_bytes_max,
        round=number,
        duration_s=steps.duration_s,
        phases_s=steps.phases_s,
        cpu_s=round(sum(use.cpu_s for use in meter.uses()), 3),
        network_bytes=round(sent_bytes - idle_bytes_per_s * passed_s),
        load_average=before_load,
        steal_percent=meter.steal_percent,
    )


def managers_and_witnesses(system: CellSystem) -> Sequence[Component]:
    """Return the managers and witnesses, which are the processes that replication adds to a service."""
    return [part for part in system.components() if part.role in ("manager", "witness")]


def _idle_bytes_per_s(system: CellSystem) -> float:
    began_s, before_bytes = time.monotonic(), _peer_bytes(system)
    # This sleep is the measurement window, not a wait for a condition.
    time.sleep(IDLE_S)
    return (_peer_bytes(system) - before_bytes) / (time.monotonic() - began_s)


def _peer_bytes(system: CellSystem) -> float:
    return system.cell.counters()["peer_bytes_sent"]
