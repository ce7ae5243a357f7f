"""An adapter meets the same defaults on the host's Python as on a guest's."""

import subprocess
import sys

import pytest

POOL = """
import multiprocessing

rate = 0

def price(count):
    return count * rate

def create_adapter(arguments):
    global rate
    rate = 7
    for method in arguments:
        multiprocessing.set_start_method(method)
    with multiprocessing.Pool(1) as pool:
        print(pool.apply(price, [1]))
"""
FAILING_DISK = """
import errno, os
from exec_wrapper.examples.key_value import create_adapter

def stat(path, *, real=os.stat, **options):
    if str(path).endswith("/snapshot"):
        raise OSError(errno.EIO, os.strerror(errno.EIO))
    return real(path, **options)

os.stat = stat
"""


def wrapper(directory, source, *arguments):
    """Create the adapter. The wrapper then ends, because it has no link."""
    (directory / "own.py").write_text(source)
    command = [sys.executable, "-m", "exec_wrapper", "--link", "none", "own", *arguments]
    return subprocess.run(command, cwd=directory, capture_output=True, text=True, timeout=120, check=False)


@pytest.mark.parametrize(("methods", "price"), [([], "7\n"), (["spawn"], "0\n")])
def test_workers_are_forked_unless_the_adapter_chooses_otherwise(tmp_path, methods, price):
    assert wrapper(tmp_path, POOL, *methods).stdout == price


def test_a_snapshot_on_a_failing_disk_does_not_count_as_absent(tmp_path):
    assert "Input/output error" in wrapper(tmp_path, FAILING_DISK, "--directory", str(tmp_path / "data")).stderr
