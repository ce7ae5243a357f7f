"""Measures one point under load: runs the clients in a separate process and counts what the system uses."""

import os
from collections.abc import Sequence
from typing import Any, NamedTuple

from benchmarks.evaluation.matrix import LoadWork
from benchmarks.evaluation.profile import Profile
from benchmarks.evaluation.samples import LoadSample
from benchmarks.evaluation.systems import CellSystem, System
from benchmarks.harness.cell import run_until_done
from benchmarks.harness.environment import now_us
from benchmarks.harness.load.process import FRAMED, RUBIS, LoadProcess, load_command
from benchmarks.harness.meter import INTERVAL_S, TIMELINE_INTERVAL_S, Component, Meter, load_average
from benchmarks.harness.report import Report
from benchmarks.recovery.single import run_recovery, wait_until_at_rest

MARGIN_S = 120.0
"""Added to the timeout of the load process, for the last replies and for a busy machine."""
STORE_WARM_UP_S = 0.5


class Clients(NamedTuple):
    """The results of a load, as its clients measured them."""

    throughput_rps: float
    p50_ms: float
    p99_ms: float
    requests: int
    """Includes the ramps."""
    failed_requests: int
    """Includes the ramps."""


def measure(system: System, work: LoadWork, profile: Profile, seed: int) -> LoadSample:
    """Run the load of `work` against `system`, and return the sample. It counts until the slowest replica is done.

    Args:
        system: the system to measure. This function first waits until it is ready.
        work: the load and its duration.
        profile: provides the duration of the ramp.
        seed: the clients' random seed. Each load on the same system needs a different one.

    Raises:
        NotInTime: the system does not become ready.
        LoadFailed: the load process exited without a result.
    """
    system.wait_until_ready()
    before_load = load_average()
    parts = system.components()
    since_us = now_us()
    addresses = [f"{address.host}:{address.port}" for address in system.addresses]
    is_auction = work.system.service == "rubis"
    command = _command(addresses, work, profile, seed)
    load_s = (profile.up_ramp_s if is_auction else STORE_WARM_UP_S) + work.session_s
    os.sync()  # Otherwise this session would pay for the previous system's unflushed writes.
    with LoadProcess(command, system.among_clients, tells_ready=True, timeout_s=load_s + MARGIN_S) as load:
        carried = system.carried()
        with Meter(parts, TIMELINE_INTERVAL_S if work.is_timeline else INTERVAL_S) as meter:
            clients = _clients(run_until_done(load, load_s, system.is_done), is_auction=is_auction)
            afterwards = system.components()
            # Count replacement domains too: booting is their most expensive phase.
            meter.include(afterwards)
        carried = system.carried().since(carried)
    return LoadSample(
        system=work.system.key,
        mode=work.system.mode,
        f=work.system.f,
        batch=work.system.batch,
        clients=work.load.clients,
        think_time_scale=work.load.think_time_scale,
        round=work.round,
        is_timeline=work.is_timeline,
        **clients._asdict(),
        session_s=work.session_s,
        window_s=round(meter.window_s, 3),
        components=meter.uses(),
        public_bytes=carried.public,
        private_bytes=carried.private,
        energy_j=meter.energy_j,
        refreshes=system.refreshes(since_us),
        is_disturbed=_roles(parts) != _roles(afterwards),
        load_average=before_load,
        steal_percent=meter.steal_percent,
        series=meter.series if work.is_timeline else [],
    )


def _roles(parts: Sequence[Component]) -> set[tuple[str, str]]:
    return {(part.name, part.role) for part in parts}


def _command(addresses: list[str], work: LoadWork, profile: Profile, seed: int) -> list[str]:
    options = {"clients": work.load.clients, "session_s": work.session_s}
    if work.system.service != "rubis":
        shape = {"bulk": work.bulk} if work.bulk else {"update_bytes": work.update_bytes}
        return load_command(FRAMED, addresses, **options, **shape, warm_up_s=STORE_WARM_UP_S, wait=True)
    options |= {"think_time_scale": work.load.think_time_scale, "up_ramp_s": profile.up_ramp_s}
    return load_command(RUBIS, addresses, **options, data_set=work.system.data_set, seed=seed)


def _clients(report: dict[str, Any], *, is_auction: bool) -> Clients:
    counts, latency = report["all_phases"] if is_auction else report, report["latency_ms"]
    requests = counts["requests" if is_auction else "requests_sent"]
    return Clients(report["throughput_rps"], latency["p50"], latency["p99"], requests, counts["failed_requests"])


def measure_recovery(system: CellSystem, report: Report) -> dict[str, Any]:
    """Return the duration and the phases of one lightweight recovery of an idle system.

    Raises:
        ControlError: the recovery cannot be started, or does not finish in time.
        NotInTime: the system does not become idle.
    """
    wait_until_at_rest(system.cell)
    steps = run_recovery(system.cell, report)
    return {"duration_s": steps.duration_s, "phases_s": steps.phases_s}
