"""Faults are injected only if the cell allows it, and have the stated effect."""

import asyncio
from pathlib import Path
from typing import Any

import pytest

from replica_manager.config.loader import load
from replica_manager.config.schema import Config
from replica_manager.hypervisor.subprocess_driver import SubprocessHypervisor
from replica_manager.protocol.control_errors import RequestRefused
from replica_manager.records.events.log import EventLog
from replica_manager.server.control.fault_commands import FaultCommands
from replica_manager.server.domains.local_domains import LocalDomains
from replica_manager.server.domains.specs import DomainSpecs
from replica_manager.system.clock import OffsetClock, SystemClock

CELL = """{head}
[cell]
name = "t-inject"
network = "loopback"
state_dir = "cell"
runtime_dir = "{directory}/run"
[service]
command = ["true", "{{channel}}"]
[hypervisor]
driver = "subprocess"
isolation = "none"
[[server]]
id = 0
[[server]]
id = 1
"""
HOUR_US = 3_600_000_000


def configuration(directory: Path, head: str) -> Config:
    """Return a cell of child processes."""
    file = directory / "cell.toml"
    file.write_text(CELL.format(head=head, directory=directory))
    return load(file)


class Bench:
    """The fault commands and the objects that they act on, without any domain."""

    def __init__(self, directory: Path, head: str = "fault_injection = true") -> None:
        config = configuration(directory, head)
        self.clock = OffsetClock(SystemClock())
        self.events = EventLog(0, self.clock.wall_us)
        self.specs = DomainSpecs(config, 0)
        hypervisor = SubprocessHypervisor(isolation="none")
        domains = LocalDomains(hypervisor, _connect, _Handler(), lambda: 1.0)
        self.commands = FaultCommands(config, self.clock, domains, self.specs, self.events)

    def inject(self, **parameters: Any) -> dict[str, Any]:
        """Run the command."""
        return asyncio.run(self.commands.inject(parameters))


async def _connect(*_: Any) -> Any:
    raise AssertionError("no domain is started")


class _Handler:
    def __getattr__(self, name: str) -> Any:
        return lambda *_, **__: pytest.fail(f"{name}: no domain is started")


def test_a_clock_steps_and_the_event_has_the_new_time(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    bench.inject(action="step-clock", offset_us=HOUR_US)
    (event,) = bench.events.since(0, 10)
    assert (event.kind, event.data) == ("clock_stepped", {"offset_us": HOUR_US, "step_us": HOUR_US})
    assert abs(event.at_us - SystemClock().wall_us() - HOUR_US) < 60_000_000
    bench.inject(action="step-clock", offset_us=0)
    assert bench.events.since(1, 10)[0].data["step_us"] == -HOUR_US


def test_the_next_domains_boot_another_image(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    bench.inject(action="boot-image", image="key-value+treacherous")
    assert bench.specs.image_override == "key-value+treacherous"


def test_a_fault_for_an_unknown_domain_is_refused(tmp_path: Path) -> None:
    with pytest.raises(RequestRefused, match=r"s0\.g9 is not a domain of this server"):
        Bench(tmp_path).inject(action="stop-domain", domain="s0.g9", how="destroy")


def test_a_cell_that_does_not_allow_faults_refuses_them(tmp_path: Path) -> None:
    bench = Bench(tmp_path, "")
    with pytest.raises(RequestRefused, match="only in a one-machine cell") as refused:
        bench.inject(action="step-clock", offset_us=HOUR_US)
    assert "fault_injection = true" in refused.value.hint
    assert bench.clock.offset_us == 0


@pytest.mark.parametrize("parameters", [{}, {"action": "explode"}, {"action": "step-clock", "offset_us": "much"}])
def test_an_invalid_command_is_refused(tmp_path: Path, parameters: dict[str, Any]) -> None:
    with pytest.raises(RequestRefused, match="inject"):
        Bench(tmp_path).inject(**parameters)
