"""A program that should have fixed addresses gets them, or does not start."""

import ctypes
import getpass
import struct
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from exec_wrapper.adapters.errors import StartFailed
from exec_wrapper.adapters.http.launcher import spawn
from exec_wrapper.adapters.shim import FIXED_ADDRESSES_VARIABLE

FIXED = {FIXED_ADDRESSES_VARIABLE: "1"}


def personality_with(environment: dict[str, str]) -> int:
    with spawn(["cat", "/proc/self/personality"], getpass.getuser(), environment, "/", stdout=subprocess.PIPE) as cat:
        return int(cat.stdout.read(), 16)


def forbid_personality() -> None:
    """Give this thread a seccomp filter that fails system call 135 with EPERM."""
    rules = [(0x20, 0, 0, 0), (0x15, 0, 1, 135), (0x06, 0, 0, 0x50001), (0x06, 0, 0, 0x7FFF0000)]
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *rule) for rule in rules))
    prctl, set_no_new_privileges, set_seccomp = ctypes.CDLL(None).prctl, 38, 22
    assert prctl(set_no_new_privileges, 1, 0, 0, 0) == 0
    assert prctl(set_seccomp, 2, struct.pack("HP", len(rules), ctypes.addressof(code)), 0, 0) == 0


def test_only_the_program_that_asks_loses_its_random_addresses() -> None:
    assert [personality_with(FIXED), personality_with({})] == [0x40000, 0]
    assert int(Path("/proc/thread-self/personality").read_text(), 16) == 0


def test_the_start_fails_where_the_host_forbids_them() -> None:
    with ThreadPoolExecutor(1, initializer=forbid_personality) as thread:
        assert thread.submit(personality_with, {}).result() == 0
        with pytest.raises(StartFailed, match="cat with fixed_addresses: Operation not permitted"):
            thread.submit(personality_with, FIXED).result()
