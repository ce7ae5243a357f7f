"""Where domains get their disks, and how old disks are removed."""

import errno
import os
from pathlib import Path

import pytest

from replica_manager.config.loader import load
from replica_manager.config.paths import OWNER_MARK, CellPaths
from replica_manager.core.cell.entries import Suspected
from replica_manager.core.cell.state import CellState
from replica_manager.core.execution.power import PowerAction
from replica_manager.core.recovery.fresh_domain import domains_that_stay
from replica_manager.deploy.machine.down import plan_fresh
from replica_manager.protocol.control_errors import ForeignDirectory
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.roles import Role
from replica_manager.server.domains.disks import DomainStorage, delete_disks
from tests.replica_manager.core.lockstep_cell import LockstepCell, RecordingSink
from tests.simulation.fake_domain import FakeDomain

FILE = """\
[cell]
name = "shop"
[service]
command = ["shop", "{channel}"]
[hypervisor]
driver = "subprocess"
isolation = "none"
"""
SOON_MS = 20_000


@pytest.fixture
def storage(tmp_path: Path) -> DomainStorage:
    """The storage of server 0, which has two directories."""
    file = tmp_path / "spare.toml"
    file.write_text(FILE)
    return DomainStorage(load(file), 0)


@pytest.mark.parametrize("change", ["name", "state_dir"])
def test_a_storage_directory_belongs_to_one_cell(tmp_path: Path, change: str) -> None:
    """A server deletes disks there that its cell does not know: those of another cell would be among them.

    So would those of the very same one if its state directory is mistyped, or not mounted.
    """
    disks, file = tmp_path / "disks", tmp_path / "spare.toml"
    for directory in (disks, tmp_path / "state", tmp_path / "other"):
        directory.mkdir()
    text = FILE.replace("[service]", f'state_dir = "{tmp_path}/state"\n[service]')
    text += f'[[server]]\nid = 0\nstorage = ["{disks}", "{tmp_path}/none"]\n[[server]]\nid = 1\n'
    other = text.replace('"shop"', '"bank"', 1) if change == "name" else text.replace("/state", "/other")
    file.write_text(text)
    for _ in range(2):
        DomainStorage(load(file), 0).claim()
    (disks / "s0.g1").touch()
    mark_as_owned(tmp_path / "state")
    mark_as_owned(tmp_path / "other")
    assert disks / "s0.g1" in plan_fresh(load(file))
    file.write_text(other)
    with pytest.raises(ForeignDirectory, match="contains the disks of the cell shop"):
        DomainStorage(load(file), 0).claim()
    assert disks / "s0.g1" not in plan_fresh(load(file)), "nor does the next start discard them"


def mark_as_owned(state_dir: Path) -> None:
    (state_dir / OWNER_MARK).touch()


class PlacedCell(LockstepCell):
    """A cell whose fresh domains get their disks where `DomainStorage` says."""

    def __init__(self, storage: DomainStorage) -> None:
        super().__init__()
        self._storage = storage
        self.disks = {
            domain: storage.directories[index] / domain
            for core in self.cores
            for index, domain in enumerate(core.feeds)
        }
        self.fresh_domain = self._boot_placed
        sink = RecordingSink()
        client = self.open_client(0, sink)
        for number in range(1, 21):
            self.submit(0, sink, client, number, b"set key-%03d v" % number)

    def _boot_placed(self, domain: DomainId) -> FakeDomain:
        server = int(domain[1])
        destroyed = {name for name, action in self.power_actions if action is PowerAction.DESTROY}
        present = {name: disk for name, disk in self.disks.items() if int(name[1]) == server and name not in destroyed}
        index = self._storage.choose(present, domains_that_stay(self.cores[server].cell, server))
        self.disks[domain] = self._storage.directories[index] / domain
        return FakeDomain(domain)

    def require_own_disks(self) -> None:
        """Of each server the active and the passive domain are there, on different disks."""
        cell = self.cores[0].cell
        for server in cell.live_servers:
            own = [one for one in cell.domains_of(server) if one.role in (Role.ACTIVE, Role.PASSIVE)]
            assert {one.role for one in own} == {Role.ACTIVE, Role.PASSIVE}
            assert len({self.disks[one.domain].parent for one in own}) == 2, f"server {server}: {own}"


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["lightweight", "resilient"])
def test_active_and_passive_domain_are_on_different_disks_after_every_recovery(
    storage: DomainStorage, kind: str
) -> None:
    """The next generation uses the directory of the domain that it replaces."""
    cell = PlacedCell(storage)
    for token in range(1, 7):
        cell.cores[0].order_recovery(kind, token)
        cell.pass_time(SOON_MS)
        assert cell.cores[0].cell.recoveries.begun_count == token
        cell.require_own_disks()


@pytest.mark.parametrize("suspect", ["s0.g1", "s0.g2"])
def test_the_replacement_of_a_suspect_does_not_share_a_disk_with_the_domain_that_stays(
    storage: DomainStorage, suspect: str
) -> None:
    """The suspect exists until the fresh domain has its state."""
    cell = PlacedCell(storage)
    cell.order_entry(Suspected(suspect, "updates not confirmed in time", cell.cores[0].cell.sequence))
    cell.pass_time(SOON_MS)
    assert cell.cores[0].cell.domains[DomainId(suspect)].role is Role.RETIRED
    cell.require_own_disks()


@pytest.mark.parametrize("dead", ["s0.g1", "s1.g1"])
@pytest.mark.slow
def test_they_are_on_different_disks_after_a_domain_has_died(storage: DomainStorage, dead: str) -> None:
    """A passive replica steps in, perhaps another server's: that one has two active domains then, until one is
    replaced.
    """
    cell = PlacedCell(storage)
    cell.cores[int(dead[1])].on_domain_gone(DomainId(dead), "killed")
    cell.settle()
    cell.pass_time(3 * SOON_MS)
    cell.require_own_disks()


def test_a_stopped_domain_does_not_count_as_staying_though_its_disk_is_still_there() -> None:
    """Destroying it may take several attempts."""
    cell = CellState(1, 100)
    cell.table.change(cell.domains[DomainId("s0.g2")], Role.RETIRED, "its disk failed", 5)
    assert domains_that_stay(cell, 0) == {"s0.g1"}


def test_without_a_passive_replica_a_recovery_replaces_the_suspect_of_two_active_domains() -> None:
    """As `Switch` does: the older one stays."""
    cell = CellState(1, 100)
    cell.table.change(cell.domains[DomainId("s0.g2")], Role.ACTIVE, "offered", 5)
    cell.table.suspect(cell.domains[DomainId("s0.g2")], "late")
    cell.recoveries.begin("resilient", 0, (0, 1), 6)
    assert domains_that_stay(cell, 0) == {"s0.g1"}


def test_a_fresh_domain_goes_to_the_other_disk_if_none_can_begin_on_its_own(storage: DomainStorage) -> None:
    """One disk has failed.  Its directory looks the emptiest, so all boots would be tried there."""
    stays = DomainId("s0.g2")
    disks = {stays: storage.directories[1] / "s0.g2"}
    assert storage.choose(disks, {stays}) == 0
    storage.note_boot(0, has_failed=True)
    assert storage.choose(disks, {stays}) == 0, "there may be another reason, which has passed"
    storage.note_boot(0, has_failed=True)
    assert storage.choose(disks, {stays}) == 1
    storage.note_boot(1, has_failed=False)
    assert storage.choose(disks, {stays}) == 0, "it may have been mended"
    for index in (0, 0, 1, 1):
        storage.note_boot(index, has_failed=True)
    assert storage.choose(disks, {stays}) == 0, "both have failed"


def test_a_disk_that_answers_nothing_but_errors_hides_nothing_on_the_other_one(
    storage: DomainStorage, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A file system whose disk has failed answers `EIO` to everything; the server continues with the other one."""
    failed, healthy = storage.directories
    for directory in (failed, healthy):
        directory.mkdir(parents=True)
        (directory / "s0.g1").mkdir()
    scan = os.scandir

    def scan_disk(path: str) -> os.ScandirIterator[str]:
        if Path(path) == failed:
            raise OSError(errno.EIO, os.strerror(errno.EIO), str(path))
        return scan(path)

    monkeypatch.setattr(os, "scandir", scan_disk)
    assert storage.disks_but_of(set()) == [healthy / "s0.g1"]


def test_unneeded_disks_are_found_and_deleted(storage: DomainStorage) -> None:
    """These are disks of domains that were retired while this server was off, not those of other servers."""
    for name in ("s0.g1", "s0.g2.qcow2", "s0.g3.qcow2", "s0.g4.qcow2.new", "s0.g10", "s10.g1", "s0.g3-copy.qcow2"):
        disk = storage.directories[0] / name
        disk.mkdir(parents=True) if name == "s0.g10" else disk.parent.mkdir(parents=True, exist_ok=True)
        disk.is_dir() or disk.write_bytes(b"")
    assert delete_disks(storage.disks_but_of({DomainId("s0.g1"), DomainId("s0.g2")})) == []
    assert sorted(one.name for one in storage.directories[0].iterdir()) == [
        "s0.g1",
        "s0.g2.qcow2",
        "s0.g3-copy.qcow2",
        "s10.g1",
    ]


def test_disks_that_cannot_be_deleted_are_named_and_the_others_deleted(storage: DomainStorage, tmp_path: Path) -> None:
    """A failed storage is no reason to end a server that has another one."""
    good = tmp_path / "s0.g2.qcow2"
    good.write_bytes(b"")
    bad = Path("/proc/self/status")  # no disk, but nobody can delete it
    (objection,) = delete_disks([bad, good, tmp_path / "s0.g3.qcow2"])
    assert objection.startswith("The disk /proc/self/status cannot be deleted: ")
    assert not good.exists()


def test_only_the_last_consoles_of_ended_domains_are_kept(storage: DomainStorage) -> None:
    """Recoveries continue for years, and the agreement log is on the same disk."""
    present = {DomainId("s0.g2"), DomainId("s0.g12")}
    directory = storage.console_directory
    directory.mkdir(parents=True)
    for generation in range(1, 13):
        (directory / f"s0.g{generation}.console").write_text("booted\n")
    for other in ("s1.g1.console", "s0.g1-saved.console"):
        (directory / other).write_text("booted\n")
    storage.delete_old_consoles(present)
    kept = {one.name for one in directory.iterdir()}
    assert kept == {
        "s1.g1.console",
        "s0.g1-saved.console",
        *(f"s0.g{generation}.console" for generation in (2, 6, 7, 8, 9, 10, 11, 12)),
    }


def test_the_log_that_libvirt_keeps_of_a_domain_goes_with_its_console(tmp_path: Path) -> None:
    (file := tmp_path / "spare.toml").write_text(FILE.replace("[service]", 'runtime_dir = "run"\n[service]'))
    storage = DomainStorage(config := load(file), 0)
    logs = CellPaths.of(config).hypervisor_root(0) / "log" / "qemu"
    for directory, suffix in ((logs, "log"), (storage.console_directory, "console")):
        directory.mkdir(parents=True)
        for generation in range(1, 10):
            (directory / f"s0.g{generation}.{suffix}").touch()
    storage.delete_old_consoles({DomainId("s0.g1")})
    assert {log.stem for log in logs.iterdir()} == {f"s0.g{generation}" for generation in (1, 4, 5, 6, 7, 8, 9)}
