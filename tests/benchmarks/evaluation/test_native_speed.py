"""Which domains the evaluation takes, and what it refuses of them."""

from pathlib import Path

import pytest
from click.testing import CliRunner

from benchmarks.evaluation.run import driver_for, native_driver
from benchmarks.harness.environment import PROJECT
from replica_manager.cli.exit_codes import ExitCode
from replica_manager.cli.root import spare
from replica_manager.hypervisor.qemu.acceleration import AccelerationChoice, has_virtualisation


def test_virtual_machines_are_taken_only_where_they_are_not_emulated() -> None:
    assert driver_for(AccelerationChoice("kvm", "a small guest ran to its end")) == "libvirt"
    assert driver_for(AccelerationChoice("qemu", "with KVM a small guest did not run")) == "lxc"


@pytest.mark.vm
def test_this_host_is_probed_and_the_reason_is_reported() -> None:
    lines: list[str] = []
    driver = native_driver(PROJECT / "var" / "images", lines.append)
    assert lines[-1].startswith(f"driver {driver}: ")
    assert driver == "lxc" or has_virtualisation(Path("/proc/cpuinfo").read_text())


@pytest.mark.parametrize("driver", ["native", "lxc", "libvirt"])
def test_a_data_set_that_images_do_not_carry_is_refused(driver: str, tmp_path: Path) -> None:
    """Hours of figures about another data set than the one that was asked for are worse than none."""
    words = ["bench", "run", "--driver", driver, "--data-set", "small", "--directory", str(tmp_path)]
    done = CliRunner().invoke(spare, words)
    assert done.exit_code == ExitCode.USAGE
    assert "--driver subprocess" in done.stderr
    assert not list(tmp_path.iterdir())
