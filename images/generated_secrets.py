"""Finds the keys and passwords that Debian's packages have made up during their installation.

No list of such files exists. A file counts if no package ships its content, and it is either hidden from other users
or has a private key. A file that is wrongly counted costs only time: its layer is then not shared.
"""

import hashlib
import posixpath
import re
import stat
import tarfile
from collections.abc import Sequence
from fnmatch import fnmatchcase
from pathlib import Path, PurePosixPath
from typing import Final

from images.containers.tree import members

UNUSED_BY_SERVICES: Final = (
    *("/var/lib/mysql", "/var/lib/postgresql/*", "/etc/postgresql/*"),
    *("/etc/ssl/private/ssl-cert-snakeoil.key", "/etc/ssl/certs/ssl-cert-snakeoil.pem"),
)
"""The packages' own databases and key pair, which the build of a wrapped service deletes before its steps."""
_HARMLESS: Final = (
    *("/var/log", "/var/cache/debconf", "/run", "/etc/*-"),  # No image keeps these.
    *("/etc/shadow", "/etc/gshadow", "/etc/mysql/debian.cnf"),  # They have accounts without passwords.
    *("/var/lib/dokuwiki/acl", "/var/lib/ucf/cache/*:dokuwiki:*"),  # Its default password is fixed, and published.
)
_CHECKSUM_LISTS: Final = re.compile(r"/var/lib/dpkg/(status|info/.*\.md5sums)")
_KEY_BYTES_MAX: Final = 64 * 1024


def generated_secrets(layer: Path, deleted: Sequence[str] = ()) -> list[str]:
    """Return the paths of such files in the archive `layer`, except those in or below the patterns `deleted`."""
    skipped = [pattern + ending for pattern in (*_HARMLESS, *deleted) for ending in ("", "/*")]
    hidden: set[PurePosixPath] = set()
    shipped: set[str] = set()
    digests: dict[str, str] = {}
    with tarfile.open(layer) as tar:
        for member in members(tar):
            path = PurePosixPath(posixpath.normpath(f"/{member.name}"))
            if not member.mode & (stat.S_IXOTH if member.isdir() else stat.S_IROTH):
                hidden.add(path)
            if not (member.isreg() and member.size and (file := tar.extractfile(member))):
                continue
            if _CHECKSUM_LISTS.fullmatch(str(path)):
                shipped.update(re.findall(r"\b[0-9a-f]{32}\b", file.read().decode("latin-1")))
                continue
            is_hidden = not hidden.isdisjoint((path, *path.parents))
            content = file.read() if is_hidden or member.size <= _KEY_BYTES_MAX else b""
            has_key = b"PRIVATE KEY-----" in content and path.suffix != ".pyc"
            if (is_hidden or has_key) and not any(fnmatchcase(str(path), pattern) for pattern in skipped):
                digests[str(path)] = hashlib.md5(content, usedforsecurity=False).hexdigest()
    return [path for path, digest in digests.items() if digest not in shipped]
