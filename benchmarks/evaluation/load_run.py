"""One point under load: clients as a process of their own, and what the system used meanwhile."""

import json
import os
import subprocess
import sys
import time
from collections.abc import Sequence
from typing import Any, NamedTuple

from benchmarks.evaluation.matrix import LoadWork
from benchmarks.evaluation.meter import INTERVAL_S, TIMELINE_INTERVAL_S, Component, Meter, load_average
from benchmarks.evaluation.profile import Profile
from benchmarks.evaluation.samples import LoadSample, Refresh
from benchmarks.evaluation.system import Bytes, System
from benchmarks.harness.environment import PROJECT
from benchmarks.harness.load.process import LoadFailed, last_line, require_ready

MARGIN_S = 120.0
"""Beyond the phases: for the last replies, and for a machine that is busy."""


class Clients(NamedTuple):
    """What clients saw."""

    throughput_rps: float
    p50_ms: float
    p99_ms: float
    requests: int
    """In all phases."""
    failed_requests: int
    """In all phases."""


def measure(system: System, work: LoadWork, profile: Profile, seed: int) -> LoadSample:
    """Measure one point.

    Args:
        system: it is ready when this begins, or soon after.
        work: what to measure.
        profile: for the ramps.
        seed: of the clients; every load of a system needs another one.

    Raises:
        NotInTime: the system does not become ready.
        LoadFailed: the clients ended without a result.
    """
    system.wait_until_ready()
    before_load = load_average()
    parts = system.components()
    since_us = time.time_ns() // 1000
    addresses = [f"{address.host}:{address.port}" for address in system.addresses]
    is_auction = work.system.service == "rubis"
    command = _auction(addresses, work, profile, seed) if is_auction else _store(addresses, work)
    limit_s = profile.up_ramp_s + work.session_s + MARGIN_S
    with LoadProcess(system, command, limit_s, tells_ready=is_auction) as load:
        carried = system.carried()
        with Meter(parts, TIMELINE_INTERVAL_S if work.is_timeline else INTERVAL_S) as meter:
            clients = (_of_emulation if is_auction else _of_store)(load.run())
            afterwards = system.components()
            # A domain that replaces another one costs most when it boots.
            meter.include(afterwards)
        carried = system.carried().since(carried)
    is_disturbed = _roles(parts) != _roles(afterwards)
    return _sample(work, clients, meter, carried, system.refreshes(since_us), is_disturbed, before_load)


def _roles(parts: Sequence[Component]) -> set[tuple[str, str]]:
    return {(part.name, part.role) for part in parts}


def _sample(
    work: LoadWork,
    clients: Clients,
    meter: Meter,
    carried: Bytes,
    refreshes: list[Refresh],
    is_disturbed: bool,
    before_load: list[float],
) -> LoadSample:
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
        refreshes=refreshes,
        is_disturbed=is_disturbed,
        load_average=before_load,
        steal_percent=meter.steal_percent,
        series=meter.series if work.is_timeline else [],
    )


class LoadProcess:
    """The clients; a context manager that leaves nothing behind."""

    def __init__(self, system: System, command: Sequence[str], limit_s: float, *, tells_ready: bool = False) -> None:
        """Nothing runs before `with`.

        Args:
            system: where the clients are.
            command: theirs; prints one JSON document.
            limit_s: how long they may take to get ready, and again to do their work.
            tells_ready: whether they say when they are ready, and wait for a word to begin.
        """
        self._tells_ready = tells_ready
        self._command = command
        self._system = system
        self._limit_s = limit_s

    def __enter__(self) -> "LoadProcess":
        # What the system before has left unwritten is not to be written during this one's session.
        os.sync()
        self._process = self._system.among_clients(
            lambda: subprocess.Popen(
                self._command,
                cwd=PROJECT,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
                text=True,
            )
        )
        if self._tells_ready:
            require_ready(self._process, self._limit_s)
        return self

    def __exit__(self, *_: object) -> None:
        if self._process.poll() is None:
            self._process.kill()
        self._process.communicate()

    def run(self) -> dict[str, Any]:
        """Let the clients work; return what they saw."""
        try:
            output, complaints = self._process.communicate("go\n", self._limit_s)
        except subprocess.TimeoutExpired as error:
            raise LoadFailed(f"the clients did not end within {self._limit_s:.0f} s") from error
        if self._process.returncode:
            raise LoadFailed(last_line(complaints))
        report: dict[str, Any] = json.loads(output)
        return report


def _auction(addresses: list[str], work: LoadWork, profile: Profile, seed: int) -> list[str]:
    command = [sys.executable, "-m", "benchmarks.evaluation.auction_load", *addresses]
    command += ["--clients", str(work.load.clients), "--think-time-scale", str(work.load.think_time_scale)]
    command += ["--up-ramp-s", str(profile.up_ramp_s), "--session-s", str(work.session_s)]
    return [*command, "--data-set", work.system.data_set, "--seed", str(seed)]


def _store(addresses: list[str], work: LoadWork) -> list[str]:
    command = [
        sys.executable,
        "-m",
        "benchmarks.harness.load.framed",
        *addresses,
        "--clients",
        str(work.load.clients),
    ]
    command += ["--warm-up-s", "0.5", "--session-s", str(work.session_s)]
    return [*command, "--update-bytes", str(work.update_bytes)]


def _of_emulation(report: dict[str, Any]) -> Clients:
    latency, phases = report["latency_ms"], report["all_phases"]
    return Clients(
        report["throughput_rps"], latency["p50"], latency["p99"], phases["requests"], phases["failed_requests"]
    )


def _of_store(report: dict[str, Any]) -> Clients:
    latency = report["latency_ms"]
    rps, failed = report["throughput_rps"], report["failed_requests"]
    return Clients(rps, latency["p50"], latency["p99"], report["requests_sent"], failed)
