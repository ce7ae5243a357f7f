"""The servers' archives and the archiver, without a cell: what reaches the repository if servers lag, fail or lie."""

import asyncio
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Self

import pytest

from agreement.identifiers import MemberId
from replica_manager.admin.backups import archiver, collecting
from replica_manager.admin.backups.archiver import Archiver
from replica_manager.admin.backups.directory import BackupError
from replica_manager.admin.backups.repository import Repository
from replica_manager.config.schema import BackupSection, CellSection, Config, ServerSection, ServiceSection
from replica_manager.protocol.control_errors import ControlUnavailable
from replica_manager.records.archive.segment import ArchiveError, Kind, Record, Segment, decode_segment, encode_segment
from replica_manager.server.control.backup_mark import archive_handlers
from replica_manager.server.storage.update_archive import UpdateArchive
from tests.replica_manager.admin.backups.fake_restic import FakeRestic


class Server:
    """An `UpdateArchive` that is also the connection to itself."""

    def __init__(self, directory: Path, loop: asyncio.AbstractEventLoop) -> None:
        self.directory, self._loop, self.is_up = directory, loop, True
        self.events: list[str] = []
        self.start()

    def start(self, bytes_max: int = 1 << 20, *, has_loss: bool = False) -> None:
        self.archive = UpdateArchive(
            self.directory, bytes_max, lambda _, data: self.events.append(data["detail"]), None, has_loss=has_loss
        )

    def __enter__(self) -> Self:
        if not self.is_up:
            raise ControlUnavailable("it is down")
        return self

    def __exit__(self, *_: object) -> None:
        pass

    def call(self, method: str, **parameters: Any) -> Any:
        work = archive_handlers(self.archive, lambda: True)[method](parameters)
        return asyncio.run_coroutine_threadsafe(work, self._loop).result()

    def stream(self, method: str, **parameters: Any) -> list[bytes]:
        async def pieces() -> list[bytes]:
            return [one async for one in archive_handlers(self.archive, lambda: True)[method](parameters)]

        return asyncio.run_coroutine_threadsafe(pieces(), self._loop).result()


class Cell:
    def __init__(self, directory: Path, loop: asyncio.AbstractEventLoop, count: int) -> None:
        section = CellSection("shop", mode="pbft" if count > 2 else "spare")
        sections = [ServerSection(number) for number in range(count)]
        self.config = Config(section, ServiceSection(), server=sections, backup=BackupSection(repository="/nowhere"))
        self.servers = [Server(directory / f"s{number}", loop) for number in range(count)]
        self.restic = FakeRestic(directory)
        self.repository, self.lines = Repository(self.restic, "shop"), list[str]()
        self.archiver = Archiver(self.config, self.repository, directory, self.lines.append)

    def write(self, sequences: range, *servers: int, data: bytes = b"x") -> None:
        for number in servers or range(len(self.servers)):
            self.servers[number].archive.skip_to(sequences.start - 1)
            for sequence in sequences:
                self.servers[number].archive.add_update(sequence, sequence, data)

    def ranges(self) -> list[tuple[int, int]]:
        timeline = self.archiver.push()
        return self.repository.catalog().ranges(timeline)

    def archived(self) -> list[tuple[int, bytes]]:
        timeline = self.archiver.push()
        volumes = self.repository.catalog().volumes_of(timeline)
        return [(one.sequence, one.data) for one in self.repository.records(volumes, 0)]


@pytest.fixture
def make(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[[int], Cell]]:
    loop = asyncio.new_event_loop()
    (thread := threading.Thread(target=loop.run_forever)).start()

    def make(count: int) -> Cell:
        cell = Cell(tmp_path, loop, count)

        def connect(_config: Config, member: MemberId, _timeout_s: float) -> Server:
            return cell.servers[member.number]

        membership = SimpleNamespace(weak_count=2, weights=range(count))
        monkeypatch.setattr(collecting, "connect_as_peer", connect)
        monkeypatch.setattr(collecting, "current_membership", lambda _: membership)
        monkeypatch.setattr(archiver, "RECHECK_S", 0)
        cell.archiver.push()
        cell.archiver.needs_base.clear()
        return cell

    yield make
    loop.call_soon_threadsafe(loop.stop)
    thread.join()
    loop.close()


def test_each_server_fills_what_the_other_has_missed(make: Callable[[int], Cell]) -> None:
    cell = make(2)
    cell.write(range(1, 11), 0)
    cell.write(range(6, 21), 1)
    cell.write(range(15, 31), 0)
    cell.servers[1].is_up = False
    with pytest.raises(BackupError, match="from sequence 11 on"):
        cell.archiver.push()
    cell.servers[1].is_up = True
    assert cell.archived() == [(sequence, b"x") for sequence in range(1, 31)]
    assert [one.archive.report()["archive_bytes"] for one in cell.servers] == [0, 0]
    assert not any("gap" in line for line in cell.lines)


def test_updates_that_no_server_has_are_reported_as_a_gap(make: Callable[[int], Cell]) -> None:
    cell = make(2)
    cell.write(range(1, 6))
    cell.write(range(9, 12))
    with pytest.raises(BackupError, match="from sequence 6 on"):
        cell.archiver.push(may_begin=False)
    assert cell.ranges() == [(0, 5), (11, 11)]
    assert "gap" in cell.lines[-1]
    assert cell.archiver.needs_base.is_set()
    assert all(one.archive.report()["archive_gap_s"] for one in cell.servers)
    with pytest.raises(ArchiveError, match="lacks the sequence numbers 6 to 11"):
        cell.archived()


def test_servers_keep_their_updates_through_a_restart_until_the_repository_has_them(
    make: Callable[[int], Cell],
) -> None:
    cell = make(2)
    cell.write(range(1, 6))
    cell.restic.is_down = True
    with pytest.raises(BackupError):
        cell.archiver.push()
    for server in cell.servers:
        with next(server.directory.glob("*.updates")).open("ab") as file:
            file.write(b"a torn write")
        server.start()
    cell.write(range(3, 9), data=b"y")  # the log is replayed
    cell.restic.is_down = False
    assert b"".join(data for _, data in cell.archived()) == b"xxxxxyyy"


def test_a_damaged_file_is_replaced_by_that_of_the_other_server(make: Callable[[int], Cell]) -> None:
    cell = make(2)
    cell.write(range(1, 4), data=b"precious")
    cell.servers[0].call("archive")
    file = next(cell.servers[0].directory.glob("*.updates"))
    file.write_bytes(file.read_bytes().replace(b"precious", b"previous"))
    assert {data for _, data in cell.archived()} == {b"precious"}


def test_a_server_drops_its_oldest_updates_at_the_limit_and_says_so_once(make: Callable[[int], Cell]) -> None:
    cell = make(2)
    (server := cell.servers[0]).start(bytes_max=4096)
    for sequence in range(1, 21):
        cell.write(range(sequence, sequence + 1), 0, data=bytes(500))
        ranges = server.call("archive")["ranges"]
        assert sum(file.stat().st_size for file in server.directory.glob("*.updates")) <= 4096
    assert (len(ranges), ranges[0][0] > 0, ranges[0][1], len(server.events)) == (1, True, 20, 1)


def test_an_accepted_loss_begins_a_new_timeline_on_all_servers(make: Callable[[int], Cell]) -> None:
    cell = make(2)
    cell.write(range(1, 9))
    first = cell.archiver.push()
    cell.write(range(9, 12), 1)
    cell.servers[0].start(has_loss=True)
    cell.write(range(6, 15), 0, data=b"other")
    second = cell.archiver.push()
    assert [one.call("archive")["timeline"] for one in cell.servers] == [second, second]
    assert [cell.repository.catalog().ranges(one) for one in (first, second)] == [[(0, 8)], [(14, 14)]]
    assert cell.archiver.needs_base.is_set()


def test_a_server_that_rejoins_after_a_loss_forgets_its_former_position(make: Callable[[int], Cell]) -> None:
    cell = make(2)
    cell.write(range(1, 101))
    cell.archiver.push()
    cell.servers[0].start(has_loss=True)
    cell.servers[1].start()
    cell.write(range(81, 83))
    assert cell.ranges() == [(82, 82)]
    cell.write(range(83, 91), 1)
    assert cell.ranges() == [(82, 90)]


def test_a_full_volume_takes_the_place_of_its_earlier_snapshots(
    make: Callable[[int], Cell], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(archiver, "VOLUME_SEGMENTS", 4)
    cell = make(2)
    for sequence in range(1, 9):
        cell.write(range(sequence, sequence + 1))
        cell.archiver.push()
    assert [(one.after, one.through) for one in cell.repository.catalog().volumes] == [(0, 3), (3, 7), (7, 8)]
    assert len(cell.archived()) == 8


@pytest.mark.parametrize("lie", ["other data", "invented updates", "a gap", "another timeline", "nonsense"])
def test_one_server_cannot_falsify_the_archive_of_a_cell_with_pbft(make: Callable[[int], Cell], lie: str) -> None:
    cell = make(4)
    liar = cell.servers[0]
    cell.write(range(1, 6), 1, 2, 3)
    cell.write(range(6, 9), 1)  # one correct server is ahead
    if lie == "another timeline":
        liar.start(has_loss=True)
    cell.write(range(50 if lie == "a gap" else 1, 6 if lie == "other data" else 60), 0, data=b"forged")
    if lie == "nonsense":
        liar.stream = lambda *_, **__: [7]
    for _ in range(2):
        try:
            cell.archiver.push()
        except BackupError:  # it waits for the second correct server that has 6 to 8
            assert lie != "other data"
    cell.write(range(6, 9), 2, 3)
    assert cell.archived() == [(sequence, b"x") for sequence in range(1, 9)]
    assert not any("gap" in line for line in cell.lines)


def test_every_change_or_truncation_of_a_segment_is_noticed() -> None:
    segment = Segment(3, 9, [Record(Kind.UPDATE, 4, 1, "POST /", b"a"), Record(Kind.REQUEST, 9, 2, "", b"b")])
    data = encode_segment(segment)
    assert decode_segment(data, "it") == segment
    changed = [data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :] for at in (*range(10), *range(18, len(data)))]
    for damaged in (*changed, *(data[:size] for size in range(len(data))), data + b"\0"):
        with pytest.raises(ArchiveError):
            decode_segment(damaged, "it")
    with pytest.raises(ArchiveError, match="4 follows 9"):
        decode_segment(encode_segment(Segment(3, 9, segment.records[::-1])), "it")
