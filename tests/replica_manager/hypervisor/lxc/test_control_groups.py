"""Which control groups there are, and which are whose."""

import errno
import os
from pathlib import Path

import pytest

from replica_manager.hypervisor.interface import HypervisorError, HypervisorUnavailable
from replica_manager.hypervisor.lxc.cgroup_hierarchies import (
    Hierarchy,
    missing_controllers,
    read_hierarchies,
    unused_hierarchies,
    used_hierarchies,
)
from replica_manager.hypervisor.lxc.container_daemon import daemon_script, foreign_mounts
from replica_manager.hypervisor.lxc.control_groups import Partition

BOTH_VERSIONS = """\
27 1 254:0 / / rw,relatime - ext4 /dev/vda rw,discard
31 23 0:28 / /sys/fs/cgroup rw,relatime - tmpfs tmpfs rw,mode=755
32 31 0:29 / /sys/fs/cgroup/cpu,cpuacct rw,relatime shared:4 - cgroup cgroup rw,cpu,cpuacct
35 31 0:32 / /sys/fs/cgroup/memory rw,relatime - cgroup cgroup rw,memory
36 31 0:33 / /sys/fs/cgroup/devices rw,relatime - cgroup cgroup rw,devices
37 31 0:34 / /sys/fs/cgroup/freezer rw,relatime - cgroup cgroup rw,freezer
39 31 0:36 / /sys/fs/cgroup/pids rw,relatime - cgroup cgroup rw,pids
40 31 0:37 / /sys/fs/cgroup/systemd rw,relatime - cgroup cgroup rw,name=systemd
41 31 0:38 / /sys/fs/cgroup/unified rw,relatime - cgroup2 cgroup2 rw
"""
SECOND_VERSION = "31 23 0:28 / /sys/fs/cgroup rw,relatime - cgroup2 cgroup2 rw,nsdelegate\n"


def test_hierarchies_are_read_with_their_controllers() -> None:
    """Two controllers may share one; a named one and the second version have none."""
    found = {str(one.directory): one.controllers for one in read_hierarchies(BOTH_VERSIONS)}
    assert found["/sys/fs/cgroup/cpu,cpuacct"] == {"cpu", "cpuacct"}
    assert found["/sys/fs/cgroup/pids"] == {"pids"}
    assert found["/sys/fs/cgroup/systemd"] == found["/sys/fs/cgroup/unified"] == frozenset()
    assert "/" not in found


def test_hierarchies_without_controllers_are_hidden_from_libvirt() -> None:
    """Beside the first version, a mounted second one makes every start fail."""
    hidden = unused_hierarchies(read_hierarchies(BOTH_VERSIONS))
    assert hidden == [Path("/sys/fs/cgroup/systemd"), Path("/sys/fs/cgroup/unified")]


def test_a_host_of_the_second_version_alone_uses_that(tmp_path: Path) -> None:
    """It freezes without a controller, and the daemon stays outside of the group that limits containers."""
    only_second = read_hierarchies(SECOND_VERSION)
    assert used_hierarchies(only_second) == [Hierarchy(Path("/sys/fs/cgroup"), frozenset(), True)]
    assert (missing_controllers(only_second), unused_hierarchies(only_second)) == ([], [])
    assert Partition(Path("/run/spare/shop/s0/hv"), only_second).pids_group is None


@pytest.mark.parametrize(
    ("listed", "missing"), [("", ["cpu", "memory"]), ("cpuset memory", ["cpu"]), ("cpu memory", [])]
)
def test_cgroup_v2_needs_cpu_and_memory(tmp_path: Path, listed: str, missing: list[str]) -> None:
    (tmp_path / "cgroup.controllers").write_text(listed + "\n")
    assert missing_controllers([Hierarchy(tmp_path, frozenset(), True)]) == missing


@pytest.mark.parametrize(("table", "words"), [("", "cpu, cpuacct, memory"), (BOTH_VERSIONS, "")])
def test_an_operator_is_told_what_is_missing_before_anything_starts(tmp_path: Path, table: str, words: str) -> None:
    """A machine without control groups cannot limit or suspend a container."""
    partition = Partition(Path("/run/spare/shop/s0/hv"), read_hierarchies(table.replace("/sys/fs/cgroup", "/nowhere")))
    with pytest.raises(HypervisorUnavailable, match=words or "/nowhere"):
        partition.make()


def test_a_partition_is_named_after_cell_and_server_and_is_unique(tmp_path: Path) -> None:
    """The same directory gives the same name in every process, and no other directory does."""
    hierarchies = [Hierarchy(tmp_path, frozenset({"freezer"}))]
    names = [Partition(Path(root), hierarchies).name for root in ("/run/a/s0/hv", "/run/a/s1/hv", "/srv/a/s0/hv")]
    assert len(set(names)) == 3
    assert names[0].startswith("spare-a-s0-")
    assert Partition(Path("/run/a/s0/hv"), hierarchies).name == names[0]
    assert Partition(Path("/run/A_ä/s0/hv"), hierarchies).name.startswith("spare-a---s0-")


def test_containers_are_told_apart_by_name(tmp_path: Path) -> None:
    """Processes, states and removal are of one container or of all."""
    partition = Partition(Path("/run/a/s0/hv"), [Hierarchy(tmp_path, frozenset({"freezer"}))])
    for group, pids, state in (("lxc-11-s0.g1", "11\n12\n", "THAWED\n"), ("lxc-21-b-s0.g1", "21\n", "FROZEN\n")):
        directory = partition.directories[0] / f"{group}.libvirt-lxc"
        directory.mkdir(parents=True)
        (directory / "cgroup.procs").write_text(pids)
        (directory / "freezer.state").write_text(state)
    assert partition.containers() == ["b-s0.g1", "s0.g1"]
    assert partition.processes() == [11, 12, 21]
    assert partition.processes("b-s0.g1") == [21]
    assert partition.frozen() == ["b-s0.g1"]
    partition.thaw("s0.g1")
    assert partition.frozen() == ["b-s0.g1"]
    partition.thaw("b-s0.g1")
    assert partition.frozen() == []


def test_the_daemon_keeps_no_foreign_mount() -> None:
    """Namespaces and disks of other cells end when their owners wish; our own disk is needed."""
    table = BOTH_VERSIONS + (
        "42 27 0:4 net:[4026532177] /run/netns/spare-other-s0 rw - nsfs nsfs rw\n"
        "43 27 7:0 / /srv/other\\040cell/s0 rw - ext4 /dev/loop0 rw\n"
        "44 27 7:1 / /srv/mine/s0 rw - ext4 /dev/loop1 rw\n"
    )
    found = foreign_mounts(table, [Path("/srv/mine/s0/domains/a")])
    assert found == [Path("/run/netns/spare-other-s0"), Path("/srv/other cell/s0")]


def test_the_daemon_hides_hierarchies_before_it_starts() -> None:
    """It looks at them once; names with blanks stay whole."""
    lines = daemon_script(Path("/run/my cell/s0/hv"), [Path("/sys/fs/cgroup/unified")], Path("/sys/x")).splitlines()
    assert lines[0] == "set -e"
    hidden = "umount --lazy /sys/fs/cgroup/unified || ! mountpoint --quiet /sys/fs/cgroup/unified"
    assert lines.index(hidden) < len(lines) - 1
    assert "echo $$ > /sys/x/cgroup.procs" in lines
    assert "[ ! -d /run/dbus ] || mount -t tmpfs -o ro no-bus /run/dbus" in lines
    assert lines[-1] == "exec libvirtd -f '/run/my cell/s0/hv/libvirtd.conf' -p '/run/my cell/s0/hv/libvirtd.pid'"


@pytest.mark.parametrize(("owner", "call"), [(os, "listdir"), (os, "scandir"), (Path, "read_text")])
def test_a_container_does_not_count_as_killed_for_lack_of_descriptors(tmp_path: Path, monkeypatch, owner, call) -> None:
    partition = Partition(tmp_path / "hv", [Hierarchy(tmp_path, frozenset(), True)])
    (group := partition.directories[0] / "lxc-1-shop.libvirt-lxc").mkdir(parents=True)
    (group / "cgroup.procs").touch()
    partition.kill("shop")

    def fail(path):
        raise OSError(errno.EMFILE, os.strerror(errno.EMFILE), str(path))

    with monkeypatch.context() as patch:
        patch.setattr(owner, call, fail)
        with pytest.raises(HypervisorError, match="Too many open files"):
            partition.kill("shop")
