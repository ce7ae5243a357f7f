"""The RPC server: it passes a call to its program, and answers those of MOUNT 3 (RFC 1813, appendix I)."""

from collections.abc import Callable
from functools import partial

from exec_wrapper.nfs import procedures, recent_replies
from exec_wrapper.nfs.attributes import handle_of
from exec_wrapper.nfs.errors import NfsError, TooOld, require
from exec_wrapper.nfs.file_system import FileSystem
from exec_wrapper.nfs.permissions import effective_user
from exec_wrapper.protocol.nfs import constants
from exec_wrapper.protocol.nfs.constants import FileType, MountProcedure, Procedure, Status
from exec_wrapper.protocol.nfs.handles import ROOT_NUMBER
from exec_wrapper.protocol.nfs.payloads import REFUSED, SIGNATURE_LIFETIME_US, Call, encode_too_old
from exec_wrapper.protocol.nfs.rpc import AUTH_SYS, AcceptStatus, CallRefused, RpcCall, decode_call, encode_reply
from exec_wrapper.protocol.nfs.xdr import FALSE, TRUE, XdrError, opaque, uint32
from exec_wrapper.records import Rows
from exec_wrapper.service_adapter import RequestContext

# The version of each program, and its number of procedures.
_PROGRAMS = {
    constants.NFS_PROGRAM: (constants.NFS_VERSION, len(Procedure)),
    constants.MOUNT_PROGRAM: (constants.MOUNT_VERSION, len(MountProcedure)),
}


class Server:
    """One exported file system. All its state is in the rows."""

    def __init__(
        self, decode: Callable[[bytes], Call | None], export: bytes, squashes_root: bool, revision: int = 1
    ) -> None:
        self._decode = decode
        self._export = export
        self._squashes_root = squashes_root
        self._revision = revision

    def handle(self, request: bytes, context: RequestContext, rows: Rows) -> bytes:
        """Return the answer to a request of the front, whatever its bytes are."""
        sent = self._decode(request)
        if sent is None or (sent.first_us and self._revision < 2):
            return REFUSED
        if 0 < sent.stamp_us < context.timestamp_us - SIGNATURE_LIFETIME_US:
            return encode_too_old(context.timestamp_us)
        return self._answer(sent, context, rows)

    def _answer(self, sent: Call, context: RequestContext, rows: Rows) -> bytes:
        try:
            call = decode_call(sent.record)
        except CallRefused as refusal:
            return refusal.reply
        if call.program not in _PROGRAMS:
            return encode_reply(call.xid, status=AcceptStatus.PROG_UNAVAIL)
        version, procedure_count = _PROGRAMS[call.program]
        if call.version != version:
            return encode_reply(call.xid, uint32(version) * 2, AcceptStatus.PROG_MISMATCH)
        if call.procedure >= procedure_count:
            return encode_reply(call.xid, status=AcceptStatus.PROC_UNAVAIL)
        # It is root who mounts, also a directory that only another user may enter.
        is_mount = call.program == constants.MOUNT_PROGRAM
        files = FileSystem(rows, context, effective_user(call.credentials, self._squashes_root and not is_mount))
        try:
            return encode_reply(call.xid, self._run_mount(call, files) if is_mount else _run_nfs(sent, call, files))
        except TooOld as error:
            return encode_too_old(error.floor_us)
        except XdrError:
            rows.discard()
            return encode_reply(call.xid, status=AcceptStatus.GARBAGE_ARGS)

    def _run_mount(self, call: RpcCall, files: FileSystem) -> bytes:
        """The list of mounts is only advisory. It stays empty, so that mounting is a read."""
        if call.procedure == MountProcedure.MNT:
            return self._mount(call.arguments.opaque(constants.MOUNT_PATH_BYTES_MAX), files)
        if call.procedure == MountProcedure.EXPORT:
            return TRUE + opaque(self._export) + FALSE + FALSE
        if call.procedure == MountProcedure.UMNT:
            call.arguments.opaque(constants.MOUNT_PATH_BYTES_MAX)
        return FALSE if call.procedure == MountProcedure.DUMP else b""

    def _mount(self, path: bytes, files: FileSystem) -> bytes:
        names, export = _names(path), _names(self._export)
        try:
            require(names[: len(export)] == export, Status.NOENT)
            inode = files.inode(ROOT_NUMBER)
            for name in names[len(export) :]:
                inode = files.lookup(inode, name)
            require(inode.type == FileType.DIRECTORY, Status.NOTDIR)
        except NfsError as error:
            return uint32(error.status)
        return uint32(Status.OK) + handle_of(inode) + uint32(1) + uint32(AUTH_SYS)


def _run_nfs(sent: Call, call: RpcCall, files: FileSystem) -> bytes:
    if call.procedure == Procedure.NULL:
        return b""
    run = partial(procedures.run, call.procedure, call.arguments, files)
    if call.procedure not in constants.CHANGING_PROCEDURES:
        return run()
    key = recent_replies.key_of(sent.address, call, files.user)
    return recent_replies.run_once(files.rows, key, sent, files.now_ns // 1000, run)


def _names(path: bytes) -> list[bytes]:
    return [name for name in path.split(b"/") if name]
