"""ZeroMQ finds no cycle counter."""

import ctypes
import subprocess
from pathlib import Path

from exec_wrapper.adapters.container.tree import Tree
from exec_wrapper.adapters.cycle_counter import hide_cycle_counter
from tests.needs import need


def test_only_zeromq_counts_no_cycles(tmp_path: Path) -> None:
    need("gcc")
    source, library = b"long cycles(void) { return __builtin_ia32_rdtsc(); }", tmp_path / "libzmq-2f02.so.5.2"
    subprocess.run(["gcc", "-shared", "-O2", "-xc", "-o", library, "-"], input=source, check=True)
    (other := tmp_path / "libother.so").hardlink_to(library)
    (tmp_path / "libzmq.so.5").symlink_to(other)
    hide_cycle_counter(Tree(str(tmp_path)))
    assert [bool(ctypes.CDLL(path).cycles()) for path in (library, other)] == [False, True]
