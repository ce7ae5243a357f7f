"""Hides the processor's cycle counter from ZeroMQ, which would let real time decide the order of its messages.

The library takes a count of 0 for a processor without a counter. Other code may wait for the count to change, or divide
by a difference, so it is left alone.
"""

import logging
import os
import re
import shutil
from pathlib import Path

from exec_wrapper.adapters.container.tree import Tree
from exec_wrapper.protocol.image_interface import NOTES_LOGGER

_notes = logging.getLogger(NOTES_LOGGER)
_LIBRARY = re.compile(r"libzmq\b.*\.so\b.*")
_READ = bytes.fromhex("0f31 48c1e220")
"""rdtsc; shl rdx, 32"""
_ZERO = bytes.fromhex("31c0 31d2 6690")
"""xor eax, eax; xor edx, edx; nop"""


def hide_cycle_counter(tree: Tree) -> None:
    """Replace each copy of the library with a changed one, while no program runs."""
    files = tree.files(skipped=[tree.resolve(inner) for inner in ("/proc", "/sys", "/dev")])
    for entry in [entry for _, entry in files if _LIBRARY.fullmatch(entry.name)]:
        if entry.is_file(follow_symlinks=False) and _READ in (code := Path(entry.path).read_bytes()):
            status = entry.stat()
            with open(changed := f"{entry.path}.changed", "xb") as file:
                file.write(code.replace(_READ, _ZERO))
            os.chown(changed, status.st_uid, status.st_gid)
            shutil.copystat(entry.path, changed)
            os.replace(changed, entry.path)
            _notes.warning("note: hid the cycle counter from the image's copy of %s", tree.inner(entry.path))
