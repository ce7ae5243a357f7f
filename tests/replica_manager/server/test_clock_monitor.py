"""A step of the wall clock between two processes of a server is found, unless the host has booted meanwhile."""

import time
from pathlib import Path

from replica_manager.config.paths import CellPaths
from replica_manager.core.health.clocks import LOOKS_MIN
from replica_manager.server.clock_monitor import BASE_FILE, ClockMonitor
from tests.replica_manager.hosts_cell import S0, HostsCell


def test_the_trusted_clock_outlives_the_process_but_not_the_boot(tmp_path: Path) -> None:
    config = HostsCell(tmp_path).host(S0)
    file = CellPaths.of(config).state("server", 0) / BASE_FILE
    file.parent.mkdir(parents=True)

    def run(offset_s: int, *, accepts: bool = False) -> list[str]:
        monitor = ClockMonitor(config, S0, lambda: time.time_ns() // 1000 + offset_s * 10**6, lambda *_, **__: None)
        if accepts:
            monitor.accept()
        for _ in range(LOOKS_MIN):
            monitor.look(0)
        return [one.kind for one in monitor.conditions]

    assert [run(0), run(3600), run(3600), run(0)] == [[], ["clock_jumped"], ["clock_jumped"], []]
    assert [run(-3600, accepts=True), run(-3600), run(0)] == [[], [], ["clock_jumped"]]
    file.write_text('{"boot_id": "another", "base_us": 5}')
    assert run(0) == []
    file.write_bytes(b"\xff")
    assert run(0) == []
