"""The numbers of NFS 3 and MOUNT 3, and this server's limits. Source: RFC 1813."""

from enum import IntEnum

NFS_PROGRAM = 100003
NFS_VERSION = 3
MOUNT_PROGRAM = 100005
MOUNT_VERSION = 3
HANDLE_BYTES_MAX = 64
MOUNT_PATH_BYTES_MAX = 1024

DEFAULT_EXPORT = "/files"
# The data of one READ, WRITE or listing. It fits a cell's default limits for requests and unordered reads.
TRANSFER_BYTES_MAX = 256 * 1024
# The limits of Linux for a name, the target of a symbolic link, a file and its hard links.
NAME_BYTES_MAX = 255
TARGET_BYTES_MAX = 4095
FILE_BYTES_MAX = 2**63 - 1
LINKS_MAX = 2**31 - 1


class Procedure(IntEnum):
    NULL = 0
    GETATTR = 1
    SETATTR = 2
    LOOKUP = 3
    ACCESS = 4
    READLINK = 5
    READ = 6
    WRITE = 7
    CREATE = 8
    MKDIR = 9
    SYMLINK = 10
    MKNOD = 11
    REMOVE = 12
    RMDIR = 13
    RENAME = 14
    LINK = 15
    READDIR = 16
    READDIRPLUS = 17
    FSSTAT = 18
    FSINFO = 19
    PATHCONF = 20
    COMMIT = 21


# The procedures that can change the state. All others only read, including COMMIT and those of MOUNT.
CHANGING_PROCEDURES = frozenset(
    {
        Procedure.SETATTR,
        Procedure.WRITE,
        Procedure.CREATE,
        Procedure.MKDIR,
        Procedure.SYMLINK,
        Procedure.MKNOD,
        Procedure.REMOVE,
        Procedure.RMDIR,
        Procedure.RENAME,
        Procedure.LINK,
    }
)


class MountProcedure(IntEnum):
    NULL = 0
    MNT = 1
    DUMP = 2
    UMNT = 3
    UMNTALL = 4
    EXPORT = 5


class Status(IntEnum):
    OK = 0
    PERM = 1
    NOENT = 2
    IO = 5
    NXIO = 6
    ACCES = 13
    EXIST = 17
    XDEV = 18
    NODEV = 19
    NOTDIR = 20
    ISDIR = 21
    INVAL = 22
    FBIG = 27
    NOSPC = 28
    ROFS = 30
    MLINK = 31
    NAMETOOLONG = 63
    NOTEMPTY = 66
    DQUOT = 69
    STALE = 70
    REMOTE = 71
    BADHANDLE = 10001
    NOT_SYNC = 10002
    BAD_COOKIE = 10003
    NOTSUPP = 10004
    TOOSMALL = 10005
    SERVERFAULT = 10006
    BADTYPE = 10007
    JUKEBOX = 10008


class FileType(IntEnum):
    REGULAR = 1
    DIRECTORY = 2
    BLOCK = 3
    CHARACTER = 4
    SYMLINK = 5
    SOCKET = 6
    FIFO = 7


class Access(IntEnum):
    READ = 1
    LOOKUP = 2
    MODIFY = 4
    EXTEND = 8
    DELETE = 16
    EXECUTE = 32


class CreateMode(IntEnum):
    UNCHECKED = 0
    GUARDED = 1
    EXCLUSIVE = 2


class Stability(IntEnum):
    UNSTABLE = 0
    DATA_SYNC = 1
    FILE_SYNC = 2


class TimeSetting(IntEnum):
    DONT_CHANGE = 0
    SERVER_TIME = 1
    CLIENT_TIME = 2
