"""Real containers: what is special about them beside the contract."""

# ruff: noqa: E402
from tests.needs import need

need("module:libvirt")

import asyncio
import dataclasses
import os
import re
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from replica_manager.config.paths import CellPaths
from replica_manager.deploy.machine.cleanup import find_domains, kill_at_once
from replica_manager.deploy.machine.fence import fence_local
from replica_manager.hypervisor.domain_process import find_process, process_usage
from replica_manager.hypervisor.interface import (
    DomainEvent,
    DomainRefused,
    DomainSpec,
    DomainState,
    Hypervisor,
    HypervisorError,
    HypervisorUnavailable,
)
from replica_manager.hypervisor.libvirt_driver import LibvirtConnection
from replica_manager.hypervisor.libvirt_hypervisor import LibvirtHypervisor
from replica_manager.hypervisor.libvirt_session import LibvirtOptions
from replica_manager.hypervisor.lxc.cgroup_hierarchies import Hierarchy, read_hierarchies
from replica_manager.hypervisor.lxc.container_daemon import ContainerDaemon
from replica_manager.hypervisor.lxc.containers import Containers
from replica_manager.hypervisor.lxc.control_groups import PIDS_MAX, Partition, freezer_of, thaw_container_of
from replica_manager.protocol.identifiers import DomainId
from replica_manager.system.mounts import mount_table
from replica_manager.system.processes import is_alive, wait_for, wait_until_ended
from tests.replica_manager.hypervisor.tiny_container import FIRST_USER, MARK, container_spec

pytestmark = pytest.mark.vm

WAIT_TIMEOUT_S = 60.0
MANAGER = Path(__file__).parents[1] / "containing_process.py"
SETTLED = "settled"
"""What an `on_start` script says when it has said everything."""

Scenario = Callable[[Hypervisor], Awaitable[None]]


@pytest.fixture
def directory() -> Iterator[Path]:
    """A directory below which sockets can be bound; nothing of it stays mounted or grouped."""
    with tempfile.TemporaryDirectory(prefix="spare-") as name:
        before = Path("/proc/self/mountinfo").read_text()
        yield Path(name)
        assert Path("/proc/self/mountinfo").read_text().count("spare-s") == before.count("spare-s"), "mounts are left"
        assert not partition(Path(name)).exists(), "control groups are left"


def partition(directory: Path) -> Partition:
    """Return where the containers of a test are."""
    return Partition(directory / "s0" / "hv")


def new_hypervisor(directory: Path) -> LibvirtHypervisor:
    """Return a hypervisor as the next process of a manager would make it."""
    daemon = ContainerDaemon(directory / "s0" / "hv", [directory])
    return LibvirtHypervisor(LibvirtOptions(uri=daemon.uri), Containers(daemon))


def run(directory: Path, scenario: Scenario, on_event: Callable[[DomainEvent], None] = lambda _: None) -> None:
    """Run a scenario; whatever it leaves is destroyed."""

    async def on_bench() -> None:
        hypervisor = new_hypervisor(directory)
        await hypervisor.open(on_event)
        try:
            await scenario(hypervisor)
        finally:
            for domain_id in await hypervisor.observe():
                await hypervisor.destroy(domain_id)
            await hypervisor.close()

    asyncio.run(on_bench())


async def started(hypervisor: Hypervisor, spec: DomainSpec) -> DomainSpec:
    """Define and start a domain."""
    await hypervisor.define(spec)
    await hypervisor.start(spec.domain_id)
    return spec


async def said(spec: DomainSpec, wanted: str = SETTLED) -> str:
    """Wait until the domain has said `wanted`; return everything that it said."""
    deadline_s = time.monotonic() + WAIT_TIMEOUT_S
    while wanted not in (text := spec.console_path.read_text(errors="replace")):
        assert time.monotonic() < deadline_s, f"never said {wanted!r}: {text}"
        await asyncio.sleep(0.02)
    return text


def test_a_container_sees_neither_devices_nor_processes_of_the_host(directory: Path) -> None:
    """It has a loopback, its own processes, its own name, and no right to make devices or to set the clock."""
    script = f"""
echo "user $(busybox id -u), devices $(busybox ls /sys/class/net | busybox tr '\\n' ' ')"
echo "first $(busybox ps | busybox grep -c spare-init) of $(busybox ps | busybox wc -l)"
echo "directories" /*
busybox mknod /disk b 254 0 && busybox head -c 1 /disk && echo "reads a disk"
busybox date -s 2000-01-01 > /dev/null
[ "$(busybox date +%Y)" = 2000 ] && echo "sets the clock"
echo 1 > /proc/sys/kernel/sysrq && echo "sets the kernel"
busybox mkdir /groups && busybox mount -t cgroup -o freezer none /groups && echo > /groups/cgroup.procs \\
  && echo "leaves its group"
echo {SETTLED}
"""

    async def scenario(hypervisor: Hypervisor) -> None:
        spec = await started(hypervisor, container_spec(directory, 1, script))
        text = await said(spec)
        assert "user 0, devices lo" in text
        count = re.search(r"first (\d+) of (\d+)", text)
        assert count is not None, text
        assert int(count[2]) < 12, "more processes than its own"
        assert str(directory) not in text
        for forbidden in ("reads a disk", "sets the clock", "sets the kernel", "leaves its group"):
            assert forbidden not in text
        assert not re.search(r"directories.*\bhome\b", text)

    run(directory, scenario)


def test_its_processes_belong_to_an_unused_user_of_the_host(directory: Path) -> None:
    """Root of the container is a user who owns nothing here; only libvirt's controller is the host's."""

    async def scenario(hypervisor: Hypervisor) -> None:
        spec = await started(hypervisor, container_spec(directory, 1))
        await said(spec, MARK)
        own = partition(directory)
        first = own.first_program(spec.domain_id)
        assert first is not None
        assert Path(f"/proc/{first}").stat().st_uid == FIRST_USER
        users = {Path(f"/proc/{pid}").stat().st_uid for pid in own.processes(spec.domain_id) if _is_alive(pid)}
        assert users == {0, FIRST_USER}

    run(directory, scenario)


def _is_alive(pid: int) -> bool:
    return Path(f"/proc/{pid}").exists()


def test_memory_beyond_the_limit_is_refused(directory: Path) -> None:
    """A domain that takes all memory loses its own processes, not the host's."""
    # `tail` keeps what it may have to print.
    script = f'busybox head -c 300000000 /dev/zero | busybox tail -c 250000000 | busybox wc -c\necho "{SETTLED}"'

    async def scenario(hypervisor: Hypervisor) -> None:
        spec = await started(hypervisor, container_spec(directory, 1, script))
        text = await said(spec)
        assert "250000000" not in text
        look = (await hypervisor.observe())[spec.domain_id]
        assert look.state is DomainState.RUNNING
        assert look.memory_bytes <= spec.memory_mib << 20

    run(directory, scenario)


def test_one_processor_is_not_exceeded_by_two_busy_programs(directory: Path) -> None:
    """libvirt gives a container all processors; the quota holds it to those of its specification."""
    script = "busybox yes > /dev/null &\nbusybox yes > /dev/null &\n"

    async def scenario(hypervisor: Hypervisor) -> None:
        spec = await started(hypervisor, container_spec(directory, 1, script))
        await said(spec, MARK)
        await asyncio.sleep(0.5)
        began_s, before_s = time.monotonic(), (await hypervisor.observe())[spec.domain_id].cpu_seconds
        await asyncio.sleep(2.0)  # a length of time is what is measured here
        used_s = (await hypervisor.observe())[spec.domain_id].cpu_seconds - before_s
        elapsed_s = time.monotonic() - began_s
        assert 0 < used_s < 1.25 * elapsed_s

    run(directory, scenario)


def test_the_number_of_processes_is_bounded_for_each_container(directory: Path) -> None:
    """One that forks forever meets a bound of its own: its neighbour still starts programs."""

    async def scenario(hypervisor: Hypervisor) -> None:
        bomb, neighbour = [await started(hypervisor, container_spec(directory, number)) for number in (1, 2)]
        for spec in (bomb, neighbour):
            await said(spec, MARK)
        own = partition(directory)
        limit = next(path for path in own.process_limits(bomb.domain_id))
        assert limit.read_text().strip() == str(PIDS_MAX)
        limit.write_text("1")  # nobody has to start thousands to see what happens
        await said(bomb, "can't fork")
        before = (await hypervisor.observe())[neighbour.domain_id]
        assert before.state is DomainState.RUNNING
        assert "can't fork" not in neighbour.console_path.read_text()
        await hypervisor.destroy(bomb.domain_id)
        assert own.containers() == [neighbour.domain_id]
        assert list(own.process_limits(bomb.domain_id)) == []

    run(directory, scenario)


def freezing_hierarchies() -> list[Hierarchy]:
    """Return what this machine can freeze in: the first version, the second, or both."""
    mounted = read_hierarchies(mount_table())
    return [one for one in mounted if one.is_unified or "freezer" in one.controllers]


def test_this_machine_can_freeze() -> None:
    """Without, no container can be suspended, and the next test has nothing to try."""
    assert freezing_hierarchies(), "no control groups are mounted: mount -t cgroup2 none /sys/fs/cgroup"


@pytest.mark.parametrize("hierarchy", freezing_hierarchies(), ids=lambda one: one.directory.name)
def test_groups_of_both_versions_freeze_thaw_and_end_what_is_in_them(directory: Path, hierarchy: Hierarchy) -> None:
    """What libvirt makes there is the same; frozen, a process uses no CPU time and ends at the latest when it thaws."""
    own = Partition(directory / "s0" / "hv", [hierarchy])
    (group,) = (place / "lxc-1-s0.g1.libvirt-lxc" for place in own.directories[:1])
    group.mkdir(parents=True)
    busy = subprocess.Popen([sys.executable, "-c", "while True: pass"])
    try:
        (group / "cgroup.procs").write_text(str(busy.pid))
        assert (own.containers(), own.frozen()) == (["s0.g1"], [])
        for _ in range(2):
            own.freeze("s0.g1")
        assert own.frozen() == ["s0.g1"]
        before = process_usage(busy.pid)
        time.sleep(0.3)  # a length of time is what is measured here
        after = process_usage(busy.pid)
        assert before is not None
        assert after is not None
        assert after.cpu_seconds == before.cpu_seconds
        thaw_container_of(busy.pid)
        assert own.frozen() == []
        own.freeze("s0.g1")
    finally:
        busy.kill()
        own.kill()
        busy.wait()
        own.remove()
    assert not group.exists()
    with pytest.raises(HypervisorError, match="ended"):
        own.freeze("s0.g1")


TRACED_SLEEPER = """
import ctypes, os, signal, sys
open(sys.argv[1], "w").write("0")
ptrace, TRACEME, SYSCALL = ctypes.CDLL(None).ptrace, 0, 24
if not (child := os.fork()):
    ptrace(TRACEME, 0, 0, 0), signal.raise_signal(signal.SIGTRAP), print(flush=True), signal.pause()
while os.waitpid(child, 0):
    ptrace(SYSCALL, child, 0, 0)
"""


@pytest.mark.parametrize("hierarchy", freezing_hierarchies(), ids=lambda one: one.directory.name)
def test_a_traced_process_freezes_with_its_tracer(directory: Path, hierarchy: Hierarchy) -> None:
    own = Partition(directory / "s0" / "hv", [hierarchy])
    group = own.directories[0] / "lxc-1-s0.g1.libvirt-lxc"
    group.mkdir(parents=True)
    with subprocess.Popen(
        [sys.executable, "-c", TRACED_SLEEPER, group / "cgroup.procs"], stdout=subprocess.PIPE
    ) as one:
        try:
            one.stdout.readline()
            for _ in range(20):
                own.freeze("s0.g1")
                own.thaw("s0.g1")
                time.sleep(0.01)
        finally:
            own.kill()
            one.wait()
            own.remove()


@pytest.mark.parametrize("hierarchy", freezing_hierarchies(), ids=lambda one: one.directory.name)
def test_thawing_a_group_that_goes_at_that_moment_does_nothing(hierarchy: Hierarchy) -> None:
    """libvirt removes it when the last process has ended; the manager that thaws it must not end of that."""
    group = hierarchy.directory / f"spare-test-{os.getpid()}"
    group.mkdir()
    try:
        freezer = freezer_of(group)
        assert freezer is not None
        with freezer.order.open("w") as found:
            group.rmdir()
            same_file = Path(f"/proc/self/fd/{found.fileno()}")
            with pytest.raises(OSError, match="No such device"):
                same_file.write_text("")
            dataclasses.replace(freezer, order=same_file).set(False)
    finally:
        if group.exists():
            group.rmdir()


def test_its_disk_writes_are_observed(directory: Path) -> None:
    """Programs that have ended count too; sleeping, it writes nothing."""
    written = 5_000_000
    script = f"busybox dd if=/dev/zero of=/written bs=100000 count={written // 100000} conv=fsync\necho {SETTLED}"

    async def scenario(hypervisor: Hypervisor) -> None:
        spec = await started(hypervisor, container_spec(directory, 1, script))
        await said(spec)
        first = (await hypervisor.observe())[spec.domain_id].written_bytes
        assert first is not None
        assert written <= first < 2 * written
        await hypervisor.suspend(spec.domain_id)
        asleep = [(await hypervisor.observe())[spec.domain_id].written_bytes for _ in range(2)]
        assert asleep[0] == asleep[1]

    run(directory, scenario)


COUNT_LIVES = f"echo alive >> /lives\necho lives $(busybox wc -l < /lives)\necho {SETTLED}"


def test_a_domain_comes_back_with_its_own_disk(directory: Path) -> None:
    """A cell restart boots it from there, in another process of the manager too; the image's own files never change."""
    spec = container_spec(directory, 1, COUNT_LIVES)

    async def first_run(hypervisor: Hypervisor) -> None:
        await started(hypervisor, spec)
        assert "lives 1" in await said(spec)
        await hypervisor.destroy(spec.domain_id, keep_disk=True)

    async def second_run(hypervisor: Hypervisor) -> None:
        spec.console_path.unlink()
        again = await started(hypervisor, dataclasses.replace(spec, reuse_disk=True))
        assert "lives 2" in await said(again)
        await hypervisor.destroy(spec.domain_id)
        fresh = await started(hypervisor, container_spec(directory, 1, COUNT_LIVES))
        assert "lives 1" in await said(fresh)

    run(directory, first_run)
    run(directory, second_run)
    assert spec.disk_base is not None
    assert not (spec.disk_base / "lives").exists()


def lose_starts(monkeypatch, directory, spec, count, meanwhile=lambda: None):
    """Kill the next `count` containers after they have written to their disks, but before libvirt's call returns.

    Return a list that gets an entry for each start.
    """
    create, starts = LibvirtConnection.create, []

    def create_and_lose(connection, name, xml, files):
        spec.console_path.write_text("")
        create(connection, name, xml, files)
        starts.append(name)
        if len(starts) <= count:
            assert wait_for(lambda: SETTLED in spec.console_path.read_text(), WAIT_TIMEOUT_S)
            meanwhile()
            partition(directory).kill(name)
            connection.destroy(name)

    monkeypatch.setattr(LibvirtConnection, "create", create_and_lose)
    return starts


@pytest.mark.parametrize(("disk", "lives"), [("fresh", 1), ("reused", 3), ("restarted", 3)])
def test_a_lost_start_is_repeated_and_only_a_fresh_disk_is_replaced(directory, monkeypatch, disk, lives):
    spec, events = container_spec(directory, 1, COUNT_LIVES), asyncio.Queue()

    async def next_states(count):
        return [(await asyncio.wait_for(events.get(), WAIT_TIMEOUT_S)).state for _ in range(count)]

    async def scenario(hypervisor):
        if disk != "fresh":
            await said(await started(hypervisor, spec))
            if disk == "reused":
                await hypervisor.destroy(spec.domain_id, keep_disk=True)
            else:
                partition(directory).kill()
            assert await next_states(2) == [DomainState.RUNNING, DomainState.STOPPED]
        lose_starts(monkeypatch, directory, spec, 1)
        await started(hypervisor, dataclasses.replace(spec, reuse_disk=disk == "reused"))
        assert (await hypervisor.observe())[spec.domain_id].state is DomainState.RUNNING
        assert f"lives {lives}" in await said(spec)
        assert await next_states(1) == [DomainState.RUNNING]
        assert events.empty()

    run(directory, scenario, events.put_nowait)


def test_a_container_that_stops_in_every_start_is_reported_as_stopped_once(directory, monkeypatch):
    spec, events = container_spec(directory, 1, COUNT_LIVES), []
    starts = lose_starts(monkeypatch, directory, spec, 10)

    async def scenario(hypervisor):
        await started(hypervisor, spec)
        assert (await hypervisor.observe())[spec.domain_id].state is DomainState.STOPPED

    run(directory, scenario, events.append)
    assert len(starts) == 3
    assert [event.state for event in events] == [DomainState.RUNNING, DomainState.STOPPED]


def test_a_container_that_is_destroyed_during_its_start_does_not_start_again(directory, monkeypatch):
    spec, events = container_spec(directory, 1, COUNT_LIVES), []

    async def scenario(hypervisor):
        loop, destructions = asyncio.get_running_loop(), []

        def destroy():
            destructions.append(asyncio.run_coroutine_threadsafe(hypervisor.destroy(spec.domain_id), loop))
            assert wait_for(lambda: not partition(directory).processes(), WAIT_TIMEOUT_S)

        starts = lose_starts(monkeypatch, directory, spec, 1, destroy)
        await started(hypervisor, spec)
        await asyncio.wrap_future(destructions[0])
        assert len(starts) == 1
        assert await hypervisor.observe() == {}

    run(directory, scenario, events.append)
    assert [event.reason for event in events if event.state is DomainState.STOPPED] == ["destroyed"]


def test_where_no_overlay_can_be_mounted_it_has_a_copy(directory: Path) -> None:
    """Overlayfs refuses to write to another overlayfs; the domain cannot tell."""
    for name in ("lower", "upper", "work", "storage"):
        (directory / name).mkdir()
    options = f"lowerdir={directory}/lower,upperdir={directory}/upper,workdir={directory}/work"
    subprocess.run(["mount", "-t", "overlay", "-o", options, "spare-test", directory / "storage"], check=True)
    spec = container_spec(directory, 1, COUNT_LIVES)

    async def scenario(hypervisor: Hypervisor) -> None:
        await started(hypervisor, spec)
        assert "lives 1" in await said(spec)
        assert (spec.disk_path / "copy" / "lives").exists()
        await hypervisor.destroy(spec.domain_id, keep_disk=True)
        spec.console_path.unlink()
        again = await started(hypervisor, dataclasses.replace(spec, reuse_disk=True))
        assert "lives 2" in await said(again)
        await hypervisor.destroy(spec.domain_id)
        assert not spec.disk_path.exists()

    try:
        run(directory, scenario)
    finally:
        subprocess.run(["umount", directory / "storage"], check=True)


def test_a_root_file_system_of_the_hosts_root_is_refused(directory: Path) -> None:
    """Its owner is root in the container, so it must be an unprivileged user of the host."""
    spec = container_spec(directory, 1)
    assert spec.disk_base is not None
    os.chown(spec.disk_base, 0, 0)

    async def scenario(hypervisor: Hypervisor) -> None:
        with pytest.raises(DomainRefused, match="root"):
            await hypervisor.define(spec)

    run(directory, scenario)


def test_a_disk_path_that_would_be_a_mount_option_is_refused(directory: Path) -> None:
    """A comma in it would begin another option."""
    spec = dataclasses.replace(container_spec(directory, 1), disk_path=directory / "a,upperdir=b")

    async def scenario(hypervisor: Hypervisor) -> None:
        with pytest.raises(DomainRefused, match="upperdir"):
            await hypervisor.define(spec)

    run(directory, scenario)


def test_a_daemon_that_dies_is_started_again_and_knows_which_containers_are_frozen(directory: Path) -> None:
    """Its state file says that every container runs. A frozen one must be neither reported as running nor destroyed."""
    events: list[DomainEvent] = []

    async def scenario(hypervisor: Hypervisor) -> None:
        awake = await started(hypervisor, container_spec(directory, 1))
        asleep = await started(hypervisor, container_spec(directory, 2))
        await hypervisor.suspend(asleep.domain_id)
        daemon = find_process(str(directory / "s0" / "hv" / "libvirtd.conf"))
        assert daemon is not None
        os.kill(daemon, signal.SIGKILL)
        states = await _states_after_loss(hypervisor)
        assert states == {awake.domain_id: DomainState.RUNNING, asleep.domain_id: DomainState.SUSPENDED}
        await hypervisor.resume(asleep.domain_id)
        await hypervisor.suspend(awake.domain_id)
        states = {domain_id: look.state for domain_id, look in (await hypervisor.observe()).items()}
        assert states == {awake.domain_id: DomainState.SUSPENDED, asleep.domain_id: DomainState.RUNNING}

    run(directory, scenario, events.append)
    assert "ended unnoticed" not in {event.reason for event in events}


def test_the_end_of_a_container_is_noticed_without_an_event_from_libvirt(directory: Path) -> None:
    ended = asyncio.Event()

    async def scenario(hypervisor: Hypervisor) -> None:
        spec = await started(hypervisor, container_spec(directory, 1))
        daemon = find_process(str(directory / "s0" / "hv" / "libvirtd.conf"))
        assert daemon is not None
        os.kill(daemon, signal.SIGSTOP)
        try:
            partition(directory).kill(spec.domain_id)
            await asyncio.wait_for(ended.wait(), WAIT_TIMEOUT_S)
        finally:
            os.kill(daemon, signal.SIGCONT)

    run(directory, scenario, lambda event: ended.set() if event.state is DomainState.STOPPED else None)


async def _states_after_loss(hypervisor: Hypervisor) -> dict[DomainId, DomainState]:
    """Return the states once the hypervisor answers again."""
    deadline_s = time.monotonic() + WAIT_TIMEOUT_S
    while True:
        try:
            return {domain_id: look.state for domain_id, look in (await hypervisor.observe()).items()}
        except HypervisorUnavailable:
            if time.monotonic() > deadline_s:
                raise
            await asyncio.sleep(0.1)


@contextmanager
def manager_with_containers(directory: Path) -> Iterator[subprocess.Popen[str]]:
    """Run a manager's process with a container that runs and one that sleeps."""
    manager = subprocess.Popen([sys.executable, MANAGER, directory], stdout=subprocess.PIPE, text=True)
    assert manager.stdout is not None
    try:
        assert manager.stdout.readline() == "started\n"
        yield manager
    finally:
        manager.kill()
        manager.wait()
        manager.stdout.close()


def test_fencing_also_ends_frozen_containers(directory: Path) -> None:
    """`fencing = "local"`: a frozen container takes no signal, and yet nothing of the server may run on."""
    with manager_with_containers(directory):
        paths = CellPaths(directory / "state", directory)
        assert sorted(find_domains(paths, 0)) == ["s0.g1", "s0.g2"]
        assert fence_local(paths, 0) == ""
        assert partition(directory).processes() == []
        assert find_domains(paths) == {}
    partition(directory).remove()


def test_a_killed_frozen_container_is_gone_at_once(directory: Path) -> None:
    """A simulated power cut kills suspended domains as well."""
    with manager_with_containers(directory):
        paths = CellPaths(directory / "state", directory)
        passive_domain = find_domains(paths)["s0.g2"]
        kill_at_once([passive_domain])
        wait_until_ended([passive_domain], WAIT_TIMEOUT_S)
        assert not is_alive(passive_domain)
        assert "s0.g1" in find_domains(paths)
    partition(directory).kill()
    partition(directory).remove()


def test_containers_outlive_a_killed_manager_and_its_daemon_does_not(directory: Path) -> None:
    """`kill -9` of the manager: the next one finds its containers, in their states, and destroys them with disks."""
    with manager_with_containers(directory):
        pass
    deadline_s = time.monotonic() + WAIT_TIMEOUT_S
    while find_process(str(directory / "s0" / "hv" / "libvirtd.conf")) is not None:
        assert time.monotonic() < deadline_s, "the daemon has outlived its manager"
        time.sleep(0.02)
    assert partition(directory).containers() == ["s0.g1", "s0.g2"]

    async def next_run(hypervisor: Hypervisor) -> None:
        states = {domain_id: look.state for domain_id, look in (await hypervisor.observe()).items()}
        assert states == {"s0.g1": DomainState.RUNNING, "s0.g2": DomainState.SUSPENDED}
        for domain_id in states:
            await hypervisor.destroy(domain_id)

    run(directory, next_run)
    assert list((directory / "storage").iterdir()) == []
    assert partition(directory).processes() == []
