from contextlib import closing

from exec_wrapper.protocol.nfs.constants import FileType, Procedure
from exec_wrapper.protocol.nfs.handles import ROOT_HANDLE as TOP
from exec_wrapper.records.encoding import Update, encode_update
from replica_manager.state.nfs.updates import describe_update
from tests.exec_wrapper.nfs.calls import Service, changes, wide


def test_each_change_is_named_from_its_update(tmp_path):
    nfs = Service(tmp_path)
    with closing(nfs.adapter):
        file = nfs.create(b"f")
        assert describe_update(nfs.update) == "NFS: CREATE 'f' in / as inode 128"
        for line, *call in [
            ("WRITE inode 128, length 3", Procedure.WRITE, file, wide(0), 3, 0, b"abc"),
            ("SETATTR inode 128, size 1", Procedure.SETATTR, file, changes(size=1), 0),
            ("SETATTR inode 128, mode 600, owner 1000:1000", Procedure.SETATTR, file, changes(0o600), 0),
            ("CREATE over inode 128, size 0", Procedure.CREATE, TOP, b"f", 0, changes(size=0)),
            ("LINK inode 128 as 'a\\nb' in /", Procedure.LINK, file, TOP, b"a\nb"),
            ("SYMLINK 's' in /", Procedure.SYMLINK, TOP, b"s", changes(), b"f"),
            ("MKNOD 'p' in /", Procedure.MKNOD, TOP, b"p", FileType.FIFO, changes()),
            ("MKDIR 'd' in /", Procedure.MKDIR, TOP, b"d", changes()),
            ("RENAME 's' in / to 'p' in /", Procedure.RENAME, TOP, b"s", TOP, b"p"),
            ("REMOVE 'd' in /", Procedure.RMDIR, TOP, b"d"),
            ("REMOVE 'f' in /", Procedure.REMOVE, TOP, b"f"),
            ("a call that changed no file (NOENT)", Procedure.REMOVE, TOP, b"f"),
        ]:
            nfs.status(*call)
            assert describe_update(nfs.update).startswith(f"NFS: {line}")
    others = (b"", b"text", nfs.update[:-1], encode_update(Update([], [(b"order", bytes(40))])))
    assert set(map(describe_update, others)) == {""}
