"""Calls to the file service in this process, including those that no real client would send."""

import hashlib
import struct
from collections import Counter, namedtuple
from functools import partial
from pathlib import Path

from exec_wrapper.nfs import layout
from exec_wrapper.nfs.adapter import search_name
from exec_wrapper.nfs.server import Server
from exec_wrapper.protocol.buckets import ALL_BUCKETS, encode_label
from exec_wrapper.protocol.nfs import xdr
from exec_wrapper.protocol.nfs.constants import NFS_PROGRAM, CreateMode, FileType, Procedure, Status
from exec_wrapper.protocol.nfs.handles import ROOT_HANDLE, ROOT_NUMBER
from exec_wrapper.protocol.nfs.payloads import REVISION, Call, encode_payload, payload_decoder
from exec_wrapper.protocol.nfs.rpc import Credentials, decode_reply, encode_call
from exec_wrapper.records import RecordAdapter
from exec_wrapper.service_adapter import RequestContext
from tests.exec_wrapper.records.disturbed_store import DisturbedStore

ROOT, ALICE, BOB = Credentials(0, 0), Credentials(1000, 1000, (50,)), Credentials(1001, 1001)
ADDRESS = bytes([127, 0, 0, 1])
LABEL = encode_label(0, ALL_BUCKETS)
Attributes = namedtuple("Attributes", "type mode links uid gid size used major minor fsid number atime mtime ctime")

# The results of RFC 1813 on success and on failure: (f)attr3, (a)fter, (b)efore, optional (h)andle, (o)paque,
# (l)isting, (L)isting with attributes, and numbers of 4 and 8 bytes.
RESULTS = {
    "GETATTR": "f/",
    "SETATTR REMOVE RMDIR": "ba/ba",
    "LOOKUP": "oaa/a",
    "ACCESS": "a4/a",
    "READLINK": "ao/a",
    "READ": "a44o/a",
    "WRITE": "ba448/ba",
    "CREATE MKDIR SYMLINK MKNOD": "haba/ba",
    "RENAME": "baba/baba",
    "LINK": "aba/aba",
    "READDIR": "a8l4/a",
    "READDIRPLUS": "a8L4/a",
    "FSSTAT": "a8888884/a",
    "FSINFO": "a4444444884/a",
    "PATHCONF": "a444444/a",
    "COMMIT": "ba8/ba",
}
SHAPES = {Procedure[name]: shape.split("/") for names, shape in RESULTS.items() for name in names.split()}


def encode(value):
    """Encode a number in four bytes, bytes as a string, and a tuple as its items."""
    if isinstance(value, tuple):
        return b"".join(map(encode, value))
    return xdr.uint32(value) if isinstance(value, int) else xdr.opaque(value)


def wide(number):
    return divmod(number, 2**32)


def changes(mode=None, uid=None, gid=None, size=None, mtime=0):
    values = (mode, uid, gid, None if size is None else wide(size))
    return *(0 if value is None else (1, value) for value in values), 0, mtime


def decode(reader, kind):
    if kind in "lL":
        return [
            [decode(reader, part) for part in ("8o8" if kind == "l" else "8o8ah")] for _ in iter(reader.boolean, False)
        ]
    if kind in "abh" and not reader.boolean():
        return None
    if kind in "af":
        return Attributes(*struct.unpack(">5I2Q2I5Q", reader.fixed(84)))
    if kind == "b":
        return struct.unpack(">3Q", reader.fixed(24))
    return reader.opaque() if kind in "ho" else int.from_bytes(reader.fixed(int(kind)))


def results_of(procedure, reply):
    _, reader = decode_reply(reply)
    status = Status(reader.uint32())
    results = [decode(reader, kind) for kind in SHAPES[procedure][status != Status.OK]]
    assert reader.rest() == b""
    return status, results


class CountingRows:
    """Counts the calls to the store, and the rows that scans yield."""

    def __init__(self, rows):
        self.rows, self.total = rows, 0

    def __getattr__(self, name):
        self.total += 1
        return getattr(self.rows, name)

    def scan(self, start, end):
        for row in self.rows.scan(start, end):
            self.total += 1
            yield row


class Service:
    """The server on a real record store, without signatures. With `faults`, it is a `DisturbedStore`."""

    def __init__(self, directory: Path, quota_bytes=2**30, squashes_root=False, revision=REVISION, faults=None):
        self.directory, self.user, self.xid, self.sequence, self.records = directory, ALICE, 0, 0, []
        self.start_us = 10**15
        self.server = Server(payload_decoder(None), b"/files", squashes_root, revision)
        options = {"quota_bytes": quota_bytes, "is_labelled": True, "handle_operator": search_name}
        open_store = partial(RecordAdapter, self._handle, service="nfs", **options)
        self.adapter = DisturbedStore(open_store, directory, *faults) if faults else open_store(directory)

    def _handle(self, request, context, rows):
        if request == b"rows":
            self.found = dict(rows.scan())
            return b""
        self.cost = CountingRows(rows)
        return self.server.handle(request, context, self.cost)

    def _execute(self, request):
        self.sequence += 1
        seed = hashlib.sha256(f"{self.directory.name} {self.sequence}".encode()).digest()
        context = RequestContext(self.sequence, self.start_us + self.sequence, seed)
        reply, self.update = self.adapter.execute(request + LABEL, context)
        return reply[1:]

    def rows(self, kinds=b"inlbs"):
        self._execute(b"rows")
        return {key: value for key, value in self.found.items() if layout.split_key(key)[0] in kinds}

    def send(self, record, address=ADDRESS, stamp_us=0, since_us=0):
        self.records.append(record)
        self.reply = self._execute(encode_payload(Call(address, record, stamp_us, since_us), is_read=False))
        return self.reply

    def record(self, procedure, *arguments, program=NFS_PROGRAM, version=3):
        self.xid += 1
        return encode_call(self.xid, program, version, procedure, self.user, encode(arguments))

    def status(self, procedure, *arguments):
        status, self.results = results_of(procedure, self.send(self.record(procedure, *arguments)))
        return status

    def call(self, procedure, *arguments):
        assert self.status(procedure, *arguments) == Status.OK
        return self.results

    def create(self, name, directory=ROOT_HANDLE, mode=0o644, **more):
        return self.call(Procedure.CREATE, directory, name, CreateMode.GUARDED, changes(mode, **more))[0]

    def mkdir(self, name, directory=ROOT_HANDLE, mode=0o755):
        return self.call(Procedure.MKDIR, directory, name, changes(mode))[0]

    def write(self, handle, offset, data):
        return self.status(Procedure.WRITE, handle, wide(offset), len(data), 0, data)

    def read(self, handle, offset=0, count=2**18):
        return self.call(Procedure.READ, handle, wide(offset), count)[-1]

    def set(self, handle, **values):
        return self.status(Procedure.SETATTR, handle, changes(**values), 0)

    def stat(self, handle):
        return self.call(Procedure.GETATTR, handle)[0]

    def names(self, directory):
        cookie, is_complete = 2, False
        while not is_complete:
            _, _, entries, is_complete = self.call(Procedure.READDIR, directory, wide(cookie), wide(0), 400)
            yield from (name for _, name, _ in entries)
            cookie = entries[-1][2] if entries else cookie


def check_tree(service):
    """Check that the rows form one tree with correct link counts, and that no row is left over."""
    rows = service.rows(b"inlb")
    rows.setdefault(layout.inode_key(ROOT_NUMBER), layout.encode_inode(layout.EMPTY_ROOT))
    inodes, links = {}, Counter()

    def take(start, end):
        return [(layout.decode_number(key[-8:]), rows.pop(key)) for key in list(rows) if start <= key < end]

    def visit(number, parent):
        if number in inodes and inodes[number].type != FileType.DIRECTORY:
            return  # Another link has led to this file.
        inodes[number] = layout.decode_inode(number, rows.pop(layout.inode_key(number)))
        inode, blocks = inodes[number], take(*layout.block_range(number))
        assert len(blocks) == inode.block_count
        assert all(index * layout.BLOCK_BYTES + len(block) <= inode.size for index, block in blocks)
        if inode.type == FileType.DIRECTORY:
            assert inode.parent == parent
            links.update([number, parent])
            for cookie, value in take(*layout.cookie_range(number)):
                child, name = layout.decode_cookie_row(value)
                assert cookie < inode.next_cookie
                assert rows.pop(layout.name_key(number, name)) == layout.encode_name_row(child, cookie)
                links[child] += 1
                visit(child, number)

    visit(ROOT_NUMBER, ROOT_NUMBER)
    assert not rows
    assert links == {number: inode.link_count for number, inode in inodes.items()}
