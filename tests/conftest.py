"""What all tests share: hypothesis profiles without deadlines, since machines are shared and noisy."""

import contextlib
import gc
import os
import signal
import sys
import threading
import time
from collections.abc import Iterator
from typing import TextIO

import pytest
from hypothesis import settings

from tests.scratch import run_directory

pytest_plugins = ["pytester", "tests.needs", "tests.open_databases", "tests.tiers"]
pytest.register_assert_rewrite("tests.exec_wrapper.stores.contract")

settings.register_profile("default", deadline=None, print_blob=True)
settings.register_profile("ci", deadline=None, print_blob=True, derandomize=True)
settings.load_profile("ci" if os.environ.get("CI") else "default")
settings.register_profile("quick", max_examples=25)  # for `make check`; otherwise like the loaded profile

# A lazy name that is first used while a test has patched its source would keep the fake for all later tests. So this
# process imports the project's modules at once, except those that need the optional libvirt.
_PACKAGES = ("agreement", "benchmarks", "images", "replica_manager")
sys.set_lazy_imports_filter(lambda _importer, name, _names: not name.startswith(_PACKAGES) or "libvirt" in name)

# Simulations create many objects. At the default threshold, the garbage collector would scan them too often.
gc.set_threshold(10_000)

# A run in the background of a shell ignores SIGINT, and every process that a test starts would inherit that.
signal.signal(signal.SIGINT, signal.default_int_handler)
# So with SIGHUP under `nohup`, which goes on protecting this process: a handler is not inherited.
if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN:
    signal.signal(signal.SIGHUP, lambda _number, _frame: None)

# The variables of libpq would lead the tests to another database than their own. Those of OpenBLAS would override the
# processor model that the shim selects.
for _name in [name for name in os.environ if name.startswith(("PG", "OPENBLAS_"))]:
    del os.environ[_name]


@pytest.hookimpl(wrapper=True)
def pytest_collection():
    """The collected tests are half a million objects that live until the end, so the garbage collector skips them."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_setupnodes() -> None:
    """Create the run's directory before the workers start, so that they share it."""
    run_directory()


@pytest.fixture
def clock_without_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep a pause of this process from using up a short timeout: `time.monotonic` gains at most 20 ms per call.

    Use it if both ends run in this process, and a timeout also covers steps that must succeed. It suits only code that
    waits in asyncio's own event loop, which is made to read the clock often enough to keep it at its normal speed.
    """
    real, lock = time.monotonic, threading.RLock()
    now_s = read_s = real()

    def monotonic() -> float:
        nonlocal now_s, read_s
        with lock:
            previous_s, read_s = read_s, real()
            now_s += min(read_s - previous_s, 0.02)
            return now_s

    monkeypatch.setattr(time, "monotonic", monotonic)
    monkeypatch.setattr("asyncio.base_events.MAXIMUM_SELECT_TIMEOUT", 0.01)


@pytest.fixture
def full_log() -> Iterator[TextIO]:
    """Give a log like that of a detached process, on a disk without room: every line that is written raises."""
    file = open("/dev/full", "w", buffering=1)  # noqa: SIM115  (closing it raises too)
    yield file
    with contextlib.suppress(OSError):
        file.close()
