"""A tree goes into a state and out again unchanged, and no state makes a dump leave its directory."""

import os
import resource
import sqlite3
import stat
import struct
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from exec_wrapper.nfs import layout
from exec_wrapper.protocol.nfs.constants import FileType
from exec_wrapper.protocol.nfs.handles import ROOT_NUMBER
from exec_wrapper.protocol.nfs.xdr import opaque, uint32
from exec_wrapper.records.encoding import Row
from exec_wrapper.records.table import write_table
from replica_manager.cli.root import spare
from replica_manager.deploy.machine.cell import ignore
from replica_manager.services.errors import ServiceError
from replica_manager.state.moving import Target
from replica_manager.state.nfs.moving import NfsMover
from tests.exec_wrapper.records.scripted_store import Store
from tests.operations.live_cell import COMMAND, LiveCell
from tests.replica_manager.state.nfs.trees import archive_of, make_tree
from tests.scratch import scratch_directory
from tests.tiers import long

pytestmark = pytest.mark.needs("root", "tar")
MOVER = NfsMover(1 << 30, ignore)


@pytest.fixture
def tmp_path():
    """A dump syncs its whole file system, which is slow on a disk that other tests write to."""
    with scratch_directory() as path:
        yield path


def round_trip(tree: Path, mover: NfsMover = MOVER) -> Path:
    mover.import_tree(tree, Target(tree.parent / "state", "cell", 10_000))
    return mover.dump(tree.parent / "state", tree.parent / "dump")[0]


def entry(name: bytes, number: int, kind: int, data: bytes = b"", parent: int = ROOT_NUMBER, **fields) -> list[Row]:
    inode = layout.Inode(number, kind, 0o4777, 7, 7, 1, len(data))._replace(**fields)
    return [
        (layout.cookie_key(parent, number), layout.encode_cookie_row(number, name)),
        (layout.inode_key(number), layout.encode_inode(inode)),
        (layout.block_key(number, 0), data),
    ]


def run(directory: Path, *words: object) -> Result:
    """Run `spare service` for an NFS cell that has never started."""
    cell = LiveCell(directory / "cell", service_lines=COMMAND.format(python=sys.executable, service="exec_wrapper.nfs"))
    return CliRunner().invoke(spare, ["service", *map(str, words), "-c", str(cell.file)])


@pytest.mark.parametrize("seed", [0, 1, *map(long, range(2, 40))])
def test_tar_sees_no_difference_after_an_import_and_a_dump(tmp_path: Path, seed: int) -> None:
    tree = make_tree(tmp_path / "tree", seed)
    dumped = round_trip(tree)
    assert archive_of(dumped) == archive_of(tree)
    assert stat.S_IMODE(dumped.parent.stat().st_mode) == 0o700
    os.utime(dumped, ns=(0, dumped.stat().st_mtime_ns + 1))
    assert archive_of(dumped) != archive_of(tree)


def test_holes_sockets_and_access_times_are_kept(tmp_path: Path) -> None:
    (tree := tmp_path / "tree").mkdir()
    os.mknod(tree / "socket", stat.S_IFSOCK)
    with (tree / "sparse").open("wb") as file:
        file.truncate(1 << 40)
        os.pwrite(file.fileno(), b"middle", 1 << 39)
    os.utime(tree / "sparse", ns=(123, 0))
    dumped = round_trip(tree, NfsMover(20_000, print))
    status = (dumped / "sparse").stat()
    assert (status.st_size, status.st_blocks < 100, status.st_atime_ns, status.st_mtime_ns) == (1 << 40, True, 123, 0)
    with (dumped / "sparse").open("rb") as file:
        assert os.pread(file.fileno(), 7, 1 << 39) == b"middle\0"
    assert (dumped / "socket").is_socket()


@pytest.mark.parametrize(
    ("change", "cause"),
    [
        (lambda path: os.utime(path, ns=(123, -5)), "before 1970"),
        (lambda path: os.setxattr(path, "user.author", b"alice"), "user.author"),
        (lambda path: set_acl(path, "default"), "default ACL"),
    ],
)
def test_an_import_refuses_what_it_would_lose(tmp_path: Path, change, cause: str) -> None:
    (tmp_path / "tree/odd").mkdir(parents=True)
    change(tmp_path / "tree/odd")
    with pytest.raises(ServiceError, match=f"odd' cannot be imported: .*{cause}"):
        MOVER.import_tree(tmp_path / "tree", Target(tmp_path / "state", "cell", 10_000))
    assert not (tmp_path / "state").exists()


def test_a_tree_may_be_deeper_than_the_longest_path(tmp_path: Path) -> None:
    subprocess.run(["mkdir", "-p", "tree" + f"/{'d' * 200}" * 30], cwd=tmp_path, check=True)
    assert archive_of(round_trip(tmp_path / "tree")) == archive_of(tmp_path / "tree")


def test_a_tree_beyond_the_quota_leaves_no_file(tmp_path: Path) -> None:
    with pytest.raises(ServiceError, match="does not fit into the quota"):
        round_trip(make_tree(tmp_path / "tree", 0), NfsMover(20_000, ignore))
    assert [path.name for path in tmp_path.iterdir()] == ["tree"]


def test_no_state_changes_anything_outside_the_dump(tmp_path: Path) -> None:
    (outside := tmp_path / "outside").mkdir()
    (outside / "file").write_text("untouched")
    before, regular, directory = archive_of(outside), FileType.REGULAR, FileType.DIRECTORY
    links = entry(b"d", 200, FileType.SYMLINK, bytes(outside))
    links += entry(b"f", 201, FileType.SYMLINK, bytes(outside / "file"))
    names = (b"", b".", b"..", b"a\0", b"n" * 256, b"d/new", b"../../../outside/new", bytes(outside / "new"))
    for rows, cause in (
        *((entry(name, 300, regular), "name is invalid") for name in names),
        (entry(b"f", 300, regular, b"overwritten"), "exists"),
        (entry(b"d", 300, directory) + entry(b"new", 301, regular, parent=300), "exists"),
        (entry(b"d", 100, directory), "exists"),
        (entry(b"a", 300, directory) + entry(b"loop", 300, directory, parent=300), "'/a/loop'.*second name"),
        (entry(b"root", ROOT_NUMBER, directory), "second name"),
        (entry(b"root", ROOT_NUMBER, FileType.SYMLINK, bytes(outside)), "not a directory"),
        (entry(b"a", 300, 99), "type 99"),
        (entry(b"a", 300, regular)[:1], "missing"),
        (entry(b"a", 300, regular, b"long", size=1), "does not fit"),
        (entry(b"a", 300, regular, size=2**64 - 1), "damaged"),
        ([(layout.inode_key(200), b"short")], "damaged"),
    ):
        with pytest.raises(ServiceError, match=cause):
            MOVER.dump_rows(links + rows, tmp_path / "dump")
        assert (archive_of(outside), list(tmp_path.iterdir())) == (before, [outside])
    second_name = (layout.cookie_key(ROOT_NUMBER, 400), layout.encode_cookie_row(201, b"hard"))
    (tree,) = MOVER.dump_rows([*links, second_name, *entry(b"program", 300, regular, uid=2**32 - 1)], tmp_path / "dump")
    assert (archive_of(outside), (tree / "hard").is_symlink(), (tree / "program").stat().st_uid) == (
        before,
        True,
        65534,
    )


def test_the_commands_take_a_tree_or_a_dump_and_explain_anything_else(tmp_path: Path) -> None:
    tree, state = make_tree(tmp_path / "tree", 0, 5), tmp_path / "state"
    for words, text in (
        ((tree,), "use --files"),
        ((tree, "--files", tree), "exactly one"),
        (("--files", tree / "absent"), "not a directory"),
        (("--files", tmp_path), "imported itself"),
        (("--sql", "dump.sql"), "only files"),
    ):
        assert text in " ".join(run(tmp_path, "import", *words, "--to", state).output.split())
    assert run(tmp_path, "import", "--files", tree, "--to", state).exit_code == 0
    assert run(tmp_path, "dump", tmp_path / "dump", "--from", state).exit_code == 0
    assert run(tmp_path, "import", tmp_path / "dump", "--to", tmp_path / "again").exit_code == 0
    assert "has no image" in run(tmp_path, "migrate", state, tmp_path / "new").output


def make_disk(path: Path, cursor: int, content: bytes) -> str:
    path.mkdir()
    write_table(path, entry(b"file", 300, FileType.REGULAR, content), cursor, 0)
    return f"--disk={path}"


def test_of_the_latest_disks_those_that_agree_are_dumped(tmp_path: Path) -> None:
    copies = [(5, b"old"), (5, b"old"), (9, b"false"), (9, b"true"), (9, b"true")]
    disks = [make_disk(tmp_path / f"s{index}", *copy) for index, copy in enumerate(copies)]
    assert "The same data is on s4." in run(tmp_path, "dump", tmp_path / "dump", *disks).output
    assert (tmp_path / "dump/files/file").read_bytes() == b"true"
    assert "too few other disks" in run(tmp_path, "dump", tmp_path / "alone", *disks[:3], disks[2]).output


def leave_in_redo_file(disk: Path, content: bytes) -> None:
    """Replace the content of the file on a disk of `make_disk`."""
    rows = dict(entry(b"file", 300, FileType.REGULAR, content))
    with closing(Store(disk)) as store:
        store.run(lambda changed: [changed.put(*row) for row in rows.items()])
    assert content in (disk / "records-1.db-redo.db").read_bytes()


def test_a_dump_has_the_writes_that_are_only_in_the_redo_file(tmp_path: Path) -> None:
    disks = [make_disk(tmp_path / f"s{index}", 9, b"committed") for index in range(2)]
    leave_in_redo_file(tmp_path / "s1", b"acknowledged")
    before = archive_of(tmp_path / "s1")
    assert "s1 has the writes before request 10" in run(tmp_path, "dump", tmp_path / "dump", *disks).output
    assert (tmp_path / "dump/files/file").read_bytes() == b"acknowledged"
    assert archive_of(tmp_path / "s1") == before
    # Release 0.4.0 chooses the database like this. It must fail, because it would miss that write.
    chosen = max((tmp_path / "s1").glob("records-*.db"), key=lambda path: (len(path.name), path.name))
    with closing(sqlite3.connect(chosen)) as database, pytest.raises(sqlite3.DatabaseError):
        database.execute("SELECT value FROM head")


@pytest.mark.parametrize("name", ["records-1.db-redo.db", "records.new"])
def test_a_dump_changes_no_file_that_a_disk_links_to(tmp_path: Path, name: str) -> None:
    option = make_disk(tmp_path / "disk", 9, b"content")
    (tmp_path / "of-the-host").write_text("kept")
    (tmp_path / "disk" / name).symlink_to(tmp_path / "of-the-host")
    assert "symbolic link" in " ".join(run(tmp_path, "dump", tmp_path / "dump", option).output.split())
    assert (tmp_path / "of-the-host").read_text() == "kept"


@pytest.mark.parametrize(
    ("damage", "cause"),
    [
        ("CREATE TRIGGER other AFTER INSERT ON head BEGIN SELECT 1; END", "not authorized"),
        ("UPDATE keys SET size = 'text'", "cannot be read"),
    ],
)
def test_a_redo_file_is_not_applied_to_a_damaged_database(tmp_path: Path, damage: str, cause: str) -> None:
    option = make_disk(tmp_path / "disk", 9, b"committed")
    leave_in_redo_file(tmp_path / "disk", b"acknowledged")
    with closing(sqlite3.connect(tmp_path / "disk/records-1.db")) as database:
        database.executescript(damage)
    assert cause in " ".join(run(tmp_path, "dump", tmp_path / "dump", option).output.split())


@pytest.mark.parametrize(
    ("damage", "cause"),
    [
        ("UPDATE records SET value = x'00' WHERE value = CAST('content' AS BLOB)", "a row of inode 300 is damaged"),
        ("DELETE FROM records WHERE rowid = 3", "recorded size"),
        ("ALTER TABLE records RENAME TO other; CREATE VIEW records AS SELECT * FROM other", "prohibited"),
        ("", "symbolic link"),
    ],
)
def test_a_damaged_disk_is_refused(tmp_path: Path, damage: str, cause: str) -> None:
    option = make_disk(tmp_path / "disk", 9, b"content")
    with closing(sqlite3.connect(file := tmp_path / "disk/records-1.db")) as database:
        database.executescript(damage)
    if not damage:
        file.symlink_to(file.rename(tmp_path / "of-the-host.db"))
    assert cause in " ".join(run(tmp_path, "dump", tmp_path / "dump", option).output.split())
    assert not (tmp_path / "dump").exists()


def set_acl(path: Path, kind: str, acl: dict[int, int] | None = None) -> None:
    """`acl` has the rights of each tag. By default, act like `setfacl --set u::rwx,u:7:rwx,g::r,m::rwx,o::-`."""
    acl = acl or {1: 7, 2: 7, 4: 4, 16: 7, 32: 0}
    entries = (struct.pack("<HHI", tag, rights, 7) for tag, rights in acl.items())
    os.setxattr(path, f"system.posix_acl_{kind}", struct.pack("<I", 2) + b"".join(entries))


def test_an_import_does_not_give_the_group_the_rights_of_an_acl(tmp_path: Path) -> None:
    (tree := tmp_path / "tree").mkdir()
    (tree / "directory").mkdir()
    (tree / "file").touch()
    os.mkfifo(tree / "pipe")
    for path in (tree, *tree.iterdir()):
        set_acl(path, "access")
    lines: list[str] = []
    dumped = round_trip(tree, NfsMover(20_000, lines.append))
    assert [stat.S_IMODE(path.stat().st_mode) for path in (dumped, *dumped.iterdir())] == [0o740] * 4
    assert "note: files with an ACL, of which only the mode remains: 4" in lines


@pytest.mark.parametrize(
    ("acl", "who"),
    [
        ({1: 6, 2: 0, 4: 0, 16: 4, 32: 4}, "user 7"),
        ({1: 6, 2: 4, 4: 6, 16: 6, 32: 0}, "user 7"),
        ({1: 6, 2: 6, 4: 4, 16: 4, 32: 6}, "user 7"),
        ({1: 6, 4: 4, 8: 0, 16: 4, 32: 4}, "group 7"),
    ],
    ids=["less than others", "less than the group", "masked", "group"],
)
def test_an_import_refuses_an_acl_that_withholds_a_right(tmp_path: Path, acl: dict[int, int], who: str) -> None:
    (tree := tmp_path / "tree").mkdir()
    (tree / "file").touch()
    set_acl(tree / "file", "access", acl)
    with pytest.raises(ServiceError, match=f"file' cannot be imported.*{who}"):
        MOVER.import_tree(tree, Target(tmp_path / "state", "cell", 10_000))
    assert not (tmp_path / "state").exists()
    os.chown(tree / "file", 7, 7)  # Now the entries of the owner and the owning group apply.
    MOVER.import_tree(tree, Target(tmp_path / "state", "cell", 10_000))


def test_an_import_refuses_an_nfs_4_acl_that_names_someone(tmp_path: Path, monkeypatch) -> None:
    (tree := tmp_path / "tree").mkdir()
    entries = [bytes(12) + opaque(name) for name in (b"OWNER@", b"GROUP@", b"EVERYONE@")]
    monkeypatch.setattr(os, "listxattr", lambda *_, **__: ["system.nfs4_acl"])
    monkeypatch.setattr(os, "getxattr", lambda *_, **__: uint32(len(entries)) + b"".join(entries))
    MOVER.import_tree(tree, Target(tmp_path / "plain", "cell", 10_000))
    entries.append(bytes(12) + opaque(b"oscar"))
    with pytest.raises(ServiceError, match="oscar"):
        MOVER.import_tree(tree, Target(tmp_path / "state", "cell", 10_000))


def test_a_dump_inherits_no_acl(tmp_path: Path) -> None:
    set_acl(tmp_path, "default")
    (tree,) = MOVER.dump_rows(entry(b"file", 300, FileType.REGULAR), tmp_path / "dump")
    assert [name for path in (tree, tree / "file") for name in os.listxattr(path) if "acl" in name] == []


def test_an_import_completes_short_reads_and_changes_no_access_time(tmp_path: Path, monkeypatch) -> None:
    (tree := tmp_path / "tree").mkdir()
    (tree / "file").write_bytes(b"x" * 9000)
    for path in (tree, tree / "file"):
        os.utime(path, ns=(1, 2))
    with monkeypatch.context() as patch:
        patch.setattr(os, "pread", lambda file, size, offset, read=os.pread: read(file, min(size, 4096), offset))
        MOVER.import_tree(tree, Target(tmp_path / "state", "cell", 10_000))
    (dumped,) = MOVER.dump(tmp_path / "state", tmp_path / "dump")
    times = [path.stat().st_atime_ns for path in (tree, tree / "file")]
    assert ((dumped / "file").read_bytes().count(b"x"), times) == (9000, [1, 1])


@pytest.mark.parametrize(("ignored", "subject"), [("chown", "owner or mode"), ("utime", "exact time")])
def test_a_dump_warns_of_what_the_file_system_ignores(tmp_path: Path, monkeypatch, ignored: str, subject: str) -> None:
    monkeypatch.setattr(os, ignored, lambda *_, **__: None)
    lines: list[str] = []
    NfsMover(1, lines.append).dump_rows(entry(b"file", 300, FileType.REGULAR), tmp_path / "dump")
    assert [subject in line for line in lines if line.startswith("warning")] == [True]
    assert (tmp_path / "dump/incomplete").exists() == (ignored == "chown")


@pytest.mark.parametrize(
    ("hides_holes", "allocated"),
    [(False, {"zeros": 16384, "sparse": 4096}), (True, {"zeros": 16384, "sparse": 8192})],
)
def test_written_zeros_keep_their_space_and_holes_take_none(
    tmp_path: Path, monkeypatch, hides_holes, allocated
) -> None:
    (tree := tmp_path / "tree").mkdir()
    (tree / "zeros").write_bytes(bytes(16384))
    (tree / "sparse").write_bytes(b"x" * 4096)
    os.truncate(tree / "sparse", 1 << 20)

    def seek_without_holes(descriptor: int, offset: int, whence: int) -> int:
        return os.fstat(descriptor).st_size if whence == os.SEEK_HOLE else offset

    with monkeypatch.context() as patch:
        if hides_holes:
            patch.setattr(os, "lseek", seek_without_holes)
        MOVER.import_tree(tree, Target(tmp_path / "state", "cell", 10_000))
    (dumped,) = MOVER.dump(tmp_path / "state", tmp_path / "dump")
    assert {path.name: path.stat().st_blocks * 512 for path in dumped.iterdir()} == allocated
    assert archive_of(dumped) == archive_of(tree)


def test_files_that_the_target_refuses_are_named_and_the_others_are_dumped(tmp_path: Path) -> None:
    rows = entry(b"huge", 128, FileType.REGULAR, size=2**62) + entry(b"device", 192, FileType.BLOCK, major=2**32 - 1)
    rows += [(layout.cookie_key(ROOT_NUMBER, 200), layout.encode_cookie_row(128, b"link"))]
    lines, limits = [], resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (2**40, limits[1]))
    try:
        mover = NfsMover(1, lines.append)
        (tree,) = mover.dump_rows(rows + entry(b"report", 256, FileType.REGULAR, b"kept"), tmp_path / "dump")
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    assert ({one.name: one.read_bytes() for one in tree.iterdir()}, mover.missing_count) == ({"report": b"kept"}, 3)
    assert [line.split()[1] for line in lines if "is not in" in line] == ["'/huge'", "'/device'", "'/link'"]
    assert "only a part" in run(tmp_path, "import", tree.parent, "--to", tmp_path / "new").output


@pytest.mark.parametrize(
    ("paths", "found", "code"),
    [("/a/b/f", "a a/b a/b/f", 0), ("a/b/f a/ g", "a a/b a/b/f a/f g", 0), ("g a/x", "a g", 3), ("g/x ../g", "", 3)],
)
def test_a_dump_can_be_limited_to_some_paths(tmp_path: Path, paths: str, found: str, code: int) -> None:
    (tmp_path / "tree/a/b").mkdir(parents=True)
    (tmp_path / "tree/g").touch()
    for name in ("a/f", "a/b/f"):
        (tmp_path / "tree" / name).hardlink_to(tmp_path / "tree/g")
    MOVER.import_tree(tmp_path / "tree", Target(tmp_path / "state", "cell", 10_000))
    options, tree = [f"--path={path}" for path in paths.split()], tmp_path / "dump/files"
    assert run(tmp_path, "dump", tree.parent, "--from", tmp_path / "state", *options).exit_code == code
    assert sorted(str(one.relative_to(tree)) for one in tree.rglob("*")) == found.split()


def test_a_limited_dump_keeps_contents_links_and_attributes(tmp_path: Path) -> None:
    tree = make_tree(tmp_path / "tree", 1)
    MOVER.import_tree(tree, Target(tmp_path / "state", "cell", 10_000))
    paths = sorted(os.path.relpath(one, tree) for one, _, files in os.walk(tree) if files and one != str(tree))
    assert paths
    for number, path in enumerate(paths[:3]):
        (dumped,) = NfsMover(1, lambda _: None, paths=[path]).dump(tmp_path / "state", tmp_path / f"dump{number}")
        assert archive_of(dumped / path) == archive_of(tree / path)
