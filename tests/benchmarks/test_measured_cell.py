"""The configuration of every cell that a benchmark can ask for is right, and differs in nothing but what was asked."""

from pathlib import Path

import pytest

from benchmarks.harness.cell import KEY_VALUE, Driver, MeasuredPlan, MeasuredService, cell_text
from replica_manager.config.loader import load
from replica_manager.protocol.modes import ModeName, mode_of

AUCTION = MeasuredService("http", KEY_VALUE.command, "rubis-mariadb", "clock_start_us = 1_700_000_000_000_000\n")


@pytest.mark.parametrize("mode", ["spare", "crash", "appbft"])
@pytest.mark.parametrize("driver", ["subprocess", "libvirt"])
@pytest.mark.parametrize("service", [KEY_VALUE, AUCTION], ids=["key-value", "auction"])
@pytest.mark.parametrize("f", [1, 2])
def test_a_cell_of_every_mode_driver_and_service_can_be_asked_for(
    tmp_path: Path, mode: ModeName, driver: Driver, service: MeasuredService, f: int
) -> None:
    """With the servers of its mode, and a state of its own."""
    plan = MeasuredPlan(tmp_path, mode, f, driver, service, "async")
    file = tmp_path / "cell.toml"
    file.write_text(cell_text(plan))
    config = load(file)
    assert (config.cell.mode, config.cell.f, config.cell.durability) == (mode, f, "async")
    assert len(config.server) == mode_of(mode, f).server_count == len(config.witness) + 1
    assert (config.hypervisor.driver, config.service.listen) == (driver, service.listen)
    assert config.service.image == ("" if driver == "subprocess" else service.image)
    assert bool(config.service.clock_start_us) == (service is AUCTION)
    assert Path(config.cell.state_dir).parent == tmp_path
