"""Recognizes programs that bypass the shim."""

import os
import struct

ELF_HEAD_BYTES = 8192
UNSUPPORTED = "is static or written in Go, so it ignores the agreed time and random stream"
REMEDY = "use a dynamically linked program; if this one needs neither, write preload = false in its [[process]]"
_PT_INTERP = 3


def is_unsupported(path: str) -> bool:
    """Return whether the file is a program that bypasses the shim; False if it cannot be read."""
    try:
        with open(path, "rb") as program:
            return ignores_preloading(os.path.realpath(path), program.read(ELF_HEAD_BYTES))
    except OSError:
        return False


def ignores_preloading(path: str, head: bytes) -> bool:
    """Return whether a program, given its first bytes, is a 64-bit ELF file that is static or written in Go."""
    if not head.startswith(b"\x7fELF\x02\x01") or len(head) < 64 or os.path.basename(path).startswith("ld-"):
        return False
    table_offset, entry_bytes, entry_count = struct.unpack_from("<Q14xHH", head, 32)
    offsets = (table_offset + index * entry_bytes for index in range(entry_count))
    has_loader = any(int.from_bytes(head[offset : offset + 4], "little") == _PT_INTERP for offset in offsets)
    return not has_loader or b"\x04\0\0\0Go\0\0" in head
