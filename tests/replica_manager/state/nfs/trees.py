"""Seeded directory trees, and GNU tar as the judge of their equality."""

import os
import random
import stat
import subprocess
from pathlib import Path

NAMES = (b"plain", b"with space\n", b"\xff\xfe", "größe".encode(), b"-", b"...", b"n" * 250)


def make_tree(root: Path, seed: int, count: int = 60) -> Path:
    """Create files of every type, with random owners, modes and times. Needs root."""
    chance, directories, files = random.Random(seed), [root], list[Path]()
    root.mkdir()
    for index in range(count):
        path = chance.choice(directories) / os.fsdecode(chance.choice(NAMES) + b"%d" % index)
        kind = chance.choice(("directory", "file", "file", "symlink", "special", "link" if files else "file"))
        if kind == "directory":
            path.mkdir()
        elif kind == "symlink":
            path.symlink_to(chance.choice(("..", "a//b/./", "t" * 1000, str(chance.choice(directories)))))
        elif kind == "special":
            mode = chance.choice((stat.S_IFIFO, stat.S_IFCHR, stat.S_IFBLK))
            os.mknod(path, mode, os.makedev(4000, chance.randrange(70_000)))  # No driver has this major number.
        elif kind == "link":
            os.link(chance.choice(files), path, follow_symlinks=False)
        else:
            with path.open("wb") as file:
                for _ in range(chance.randrange(4)):
                    file.write(chance.choice((bytes, chance.randbytes))(chance.choice((1, 8191, 8192, 8193, 30_000))))
                    file.seek(chance.choice((0, 0, 5, 50_000)), os.SEEK_CUR)
                file.truncate()
        (directories if kind == "directory" else files).append(path)
    for path in files + directories:
        os.chown(path, chance.randrange(65_000), chance.randrange(65_000), follow_symlinks=False)
        if not path.is_symlink():
            path.chmod(chance.getrandbits(12))
        os.utime(path, ns=(chance.getrandbits(60), chance.getrandbits(60)), follow_symlinks=False)
    return root


def archive_of(tree: Path) -> bytes:
    """Return the names, types, contents, links, owners, modes and modification times in nanoseconds."""
    options = "--pax-option=exthdr.name=header,delete=atime,delete=ctime"
    return subprocess.check_output(["tar", "-cC", tree, "--sort=name", "--numeric-owner", "-Hposix", options, "."])
