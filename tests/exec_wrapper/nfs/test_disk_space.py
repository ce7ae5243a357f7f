"""Whatever clients do, the files of a store stay within the multiple of the quota that its disk has."""

import pytest

from exec_wrapper.protocol.nfs.constants import CreateMode, Procedure, Status
from exec_wrapper.protocol.nfs.handles import ROOT_HANDLE
from exec_wrapper.records import adapter as record_adapter
from exec_wrapper.records.table import connect
from tests.exec_wrapper.nfs.calls import changes

QUOTA = 128 << 10


def fill(nfs, name_bytes, size, kept):
    """Create files until the store is full, and then truncate them. Return their number."""
    files = []
    while nfs.status(Procedure.CREATE, ROOT_HANDLE, b"%*d" % (name_bytes, nfs.xid), CreateMode.GUARDED, changes()) == 0:
        files.append(nfs.results[0])
        if nfs.write(files[-1], 0, b"x" * size) == Status.NOSPC:
            break
    for file in files:
        assert nfs.set(file, size=kept) == Status.OK
    return len(files)


@pytest.mark.long
@pytest.mark.parametrize(("name_bytes", "size", "kept"), [(255, 0, 0), (1, 2050, 2050), (1, 4000, 1), (1, 8192, 8192)])
def test_a_full_store_takes_at_most_four_times_its_quota(start, name_bytes, size, kept):
    nfs = start(quota_bytes=QUOTA)
    while fill(nfs, name_bytes, size, kept):
        pass
    nfs.adapter.sync()
    database = connect(*nfs.directory.glob("*[0-9].db"))
    ((used,),) = database.execute("SELECT page_count * page_size FROM pragma_page_count, pragma_page_size")
    database.close()
    replies_bytes = sum(len(key) + len(value) for key, value in nfs.rows(b"rqp").items())
    assert QUOTA < used <= 4 * QUOTA + 2 * replies_bytes


@pytest.mark.parametrize("write_count", [1, pytest.param(160, marks=pytest.mark.long)])
def test_a_snapshot_that_is_not_read_keeps_its_content_and_does_not_hold_the_log(nfs, monkeypatch, write_count):
    monkeypatch.setattr(record_adapter, "LOG_BYTES_USUAL", 0)
    file, size = nfs.create(b"file"), 256 << 10
    for index in range(8):
        nfs.write(file, index * size, bytes([255 - index]) * size)
    expected, slow = list(nfs.adapter.take_state(1, 1, 10_000)), nfs.adapter.take_state(1, 1, 10_000)
    first = next(slow)
    for index in range(write_count):
        assert nfs.write(file, 7 * size, bytes([index]) * size) == Status.OK
    assert next(nfs.directory.glob("*-wal")).stat().st_size < 20 << 20
    assert [first, *slow] == expected
