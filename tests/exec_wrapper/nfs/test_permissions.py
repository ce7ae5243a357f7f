"""The server enforces Linux's permissions itself, although a kernel's client checks most of them first."""

import pytest

from exec_wrapper.protocol.nfs.constants import Access, FileType, Procedure, Status
from exec_wrapper.protocol.nfs.handles import ROOT_HANDLE as TOP
from exec_wrapper.protocol.nfs.rpc import Credentials
from tests.exec_wrapper.nfs.calls import ALICE, BOB, ROOT, changes, wide


def test_a_stranger_is_refused_and_changes_nothing(nfs):
    closed, listed, public = nfs.mkdir(b"c", mode=0o700), nfs.mkdir(b"l", mode=0o744), nfs.mkdir(b"p", mode=0o777)
    readable = nfs.mkdir(b"r", public)
    private, shared = nfs.create(b"f", readable, 0o660), nfs.create(b"s", mode=0o666)
    nfs.write(shared, 0, b"data")
    nfs.user = BOB
    own, rows = nfs.create(b"own"), nfs.rows()
    for status, *call in [
        (Status.ACCES, Procedure.LOOKUP, listed, b"x"),
        (Status.ACCES, Procedure.READDIR, closed, wide(0), wide(0), 999),
        (Status.ACCES, Procedure.READ, private, wide(0), 1),
        (Status.ACCES, Procedure.WRITE, private, wide(0), 1, 0, b"x"),
        (Status.ACCES, Procedure.SETATTR, private, changes(size=0), 0),
        (Status.ACCES, Procedure.SETATTR, private, changes(mtime=1), 0),
        (Status.PERM, Procedure.SETATTR, shared, changes(mtime=(2, 0, 0)), 0),
        (Status.PERM, Procedure.SETATTR, shared, changes(0o777, size=0), 0),
        (Status.PERM, Procedure.SETATTR, shared, changes(gid=BOB.gid), 0),
        (Status.PERM, Procedure.SETATTR, own, changes(uid=ALICE.uid), 0),
        (Status.PERM, Procedure.SETATTR, own, changes(gid=50), 0),
        (Status.ACCES, Procedure.MKDIR, readable, b"x", changes()),
        (Status.ACCES, Procedure.LINK, own, readable, b"x"),
        (Status.ACCES, Procedure.REMOVE, readable, b"f"),
        (Status.ACCES, Procedure.RENAME, TOP, b"own", readable, b"x"),
        (Status.ACCES, Procedure.RENAME, public, b"r", TOP, b"x"),
        (Status.PERM, Procedure.REMOVE, TOP, b"s"),
        (Status.PERM, Procedure.RENAME, TOP, b"s", TOP, b"x"),
        (Status.PERM, Procedure.RENAME, TOP, b"own", TOP, b"s"),
        (Status.PERM, Procedure.MKNOD, TOP, b"x", FileType.BLOCK, changes(), 8, 0),
    ]:
        assert nfs.status(*call) == status, call
    assert nfs.rows() == rows
    entries = nfs.call(Procedure.READDIRPLUS, listed, wide(0), wide(0), 999, 999)[2]
    assert [entry[3:] for entry in entries] == [[None, None]] * 2
    assert nfs.stat(nfs.create(b"gift", uid=0, gid=0))[3:5] == BOB[:2]


def test_an_open_or_executable_file_is_usable_although_access_says_no(nfs):
    file = nfs.create(b"f", mode=0o001)
    assert nfs.write(file, 0, b"xy") == nfs.set(file, size=1) == Status.OK
    assert (nfs.read(file), nfs.call(Procedure.ACCESS, file, 63)[1]) == (b"x", 0)
    nfs.user = BOB
    assert (nfs.read(file), nfs.call(Procedure.ACCESS, file, 63)[1]) == (b"x", Access.EXECUTE)


@pytest.mark.parametrize("user", [None, Credentials(0, 0, (0,)), Credentials(2**32 - 1, 2**32 - 1)])
def test_root_and_anonymous_callers_are_nobody(start, user):
    nfs = start(squashes_root=True)
    nfs.user = user
    file = nfs.create(b"f")
    assert nfs.stat(file)[3:5] == (65534, 65534)
    assert nfs.set(file, gid=0) == nfs.set(TOP, mode=0o777) == Status.PERM


@pytest.mark.parametrize(
    ("user", "mode", "change", "expected"),
    [
        (ALICE, 0o6777, None, 0o777),
        (ALICE, 0o6766, None, 0o2766),
        (BOB, 0o6766, None, 0o766),
        (ROOT, 0o6777, None, 0o6777),
        (BOB, 0o6777, {"size": 1}, 0o777),
        (ROOT, 0o6777, {"uid": 5}, 0o777),
        (ALICE, 0o6766, {"gid": 50}, 0o2766),
        (Credentials(ALICE.uid, 7), 0o644, {"mode": 0o6755}, 0o4755),
    ],
)
def test_a_write_or_a_change_clears_set_id_bits(nfs, user, mode, change, expected):
    file = nfs.create(b"f", mode=mode)
    nfs.user = user
    assert (nfs.set(file, **change) if change else nfs.write(file, 0, b"x")) == Status.OK
    assert nfs.stat(file).mode == expected


def test_a_set_group_id_directory_passes_on_its_group(nfs):
    directory = nfs.mkdir(b"d")
    nfs.set(directory, mode=0o2777, gid=50)
    nfs.user = BOB
    child, file = nfs.stat(nfs.mkdir(b"d", directory)), nfs.stat(nfs.create(b"f", directory, 0o2755))
    assert (child.gid, child.mode, file.gid, file.mode) == (50, 0o2755, 50, 0o755)
