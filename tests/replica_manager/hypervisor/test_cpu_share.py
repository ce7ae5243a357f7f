"""A machine's share of the CPU is set where it counts: in its own control group, if it has one."""

import os
import subprocess
from pathlib import Path

import pytest

from replica_manager.hypervisor import cpu_share
from replica_manager.hypervisor.cpu_share import set_cpu_share, weight_file
from replica_manager.hypervisor.lxc.cgroup_hierarchies import Hierarchy, read_hierarchies
from replica_manager.system.mounts import mount_table

SCOPE = r"machine.slice/machine-qemu\x2d1\x2ds0.g1.scope"


@pytest.mark.parametrize(
    ("groups", "present", "is_used"),
    [
        (f"0::/{SCOPE}", f"v2/{SCOPE}/cpu.weight", True),
        (f"0::/{SCOPE}/libvirt/emulator", f"v2/{SCOPE}/cpu.weight", True),
        ("0::/machine/qemu-1-s0.g1.libvirt-qemu", "v2/machine/qemu-1-s0.g1.libvirt-qemu/cpu.weight", True),
        (f"3:cpuset:/\n2:cpu,cpuacct:/{SCOPE}\n0::/{SCOPE}", f"v1/{SCOPE}/cpu.shares", True),
        # The controller is not enabled for the scopes, so nice levels count among them.
        (f"0::/{SCOPE}", "v2/machine.slice/cpu.weight", False),
        # These groups hold the manager too.
        ("0::/system.slice/spare.service", "v2/system.slice/spare.service/cpu.weight", False),
        ("0::/user.slice/session-1.scope", "v2/user.slice/session-1.scope/cpu.weight", False),
    ],
)
def test_only_a_group_of_the_machine_alone_is_weighed(tmp_path: Path, groups: str, present: str, is_used: bool) -> None:
    """With both versions of control groups, with systemd-machined and without."""
    file = tmp_path / present
    file.parent.mkdir(parents=True)
    file.touch()
    mounted = [Hierarchy(tmp_path / "v1", frozenset({"cpu", "cpuacct"})), Hierarchy(tmp_path / "v2", frozenset(), True)]
    assert weight_file(groups, mounted) == (file if is_used else None)


@pytest.mark.vm
def test_a_process_in_a_scope_gets_its_share_from_the_kernels_group() -> None:
    """The group is named as systemd-machined names it.  The nice level, which would not count, stays."""
    hierarchies = read_hierarchies(mount_table())
    first = [one for one in hierarchies if "cpu" in one.controllers]
    top = (first or [one for one in hierarchies if one.is_unified])[0].directory
    name, normal = ("cpu.shares", 1024) if first else ("cpu.weight", 100)
    scope = top / f"machine-qemu-test{os.getpid()}.scope"
    scope.mkdir()
    with subprocess.Popen(["sleep", "600"]) as machine:
        try:
            (scope / "cgroup.procs").write_text(str(machine.pid))
            for weight in (0.25, 1.0):
                assert set_cpu_share(machine.pid, weight) == ""
                assert int((scope / name).read_text()) == normal * weight
                assert os.getpriority(os.PRIO_PROCESS, machine.pid) == os.getpriority(os.PRIO_PROCESS, 0)
        finally:
            machine.kill()
            machine.wait()
            scope.rmdir()


def test_a_group_that_cannot_be_written_is_a_warning(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The domain boots all the same."""
    monkeypatch.setattr(cpu_share, "weight_file", lambda *_: tmp_path / "absent" / "cpu.weight")
    assert set_cpu_share(os.getpid(), 0.1).startswith("cpu_weight_background has no effect: cpu.weight")
