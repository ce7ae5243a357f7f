"""An event loop in a thread, for tests whose client blocks like a command does; a cell of fake members."""

import asyncio
import os
import tempfile
import threading
from collections.abc import Coroutine, Iterator
from concurrent.futures import Future
from pathlib import Path
from typing import Any

import pytest

from replica_manager.system import mounts
from tests.replica_manager.deploy.machine.fake_members import Cell


class LoopThread:
    """Runs coroutines beside the test."""

    def __init__(self) -> None:
        self.loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self.loop.run_forever)
        self._thread.start()

    def run(self, coroutine: Coroutine[Any, Any, Any]) -> Any:
        """Run `coroutine` to its end and return its result."""
        return self.start(coroutine).result(timeout=60)

    def start(self, coroutine: Coroutine[Any, Any, Any]) -> Future[Any]:
        """Run `coroutine` beside the test."""
        return asyncio.run_coroutine_threadsafe(coroutine, self.loop)

    def close(self) -> None:
        """End the loop."""
        self.loop.call_soon_threadsafe(self.loop.stop)
        self._thread.join()
        self.loop.close()


@pytest.fixture
def loop_thread() -> Iterator[LoopThread]:
    """A running loop for one test."""
    thread = LoopThread()
    yield thread
    thread.close()


@pytest.fixture
def cell() -> Iterator[Cell]:
    """A cell of fake members in a short directory of its own, ended by its own configuration; nothing is left of it."""
    with tempfile.TemporaryDirectory(prefix="spare-") as directory:
        it = Cell(Path(directory))
        yield it
        it.down()


@pytest.fixture(autouse=True)
def own_data_directory(tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep the images in the machine's data directory from changing the defaults of a configuration."""
    monkeypatch.setenv("SPARE_DATA_DIR", str(tmp_path_factory.getbasetemp() / "data"))


@pytest.fixture
def mount_table(tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch) -> list[Path]:
    """The mount points of a machine besides its root. It has no `mounts.FSTAB` yet, and an empty home."""
    points, home = list[Path](), tmp_path_factory.mktemp("home")

    def table() -> str:
        names = (os.fspath(point).replace(" ", r"\040") for point in (Path("/"), *points))
        return "".join(f"2 1 8:1 / {name} rw - ext4 /dev/sda1 rw\n" for name in names)

    monkeypatch.setattr(mounts, "mount_table", table)
    monkeypatch.setattr(mounts, "FSTAB", home / "fstab")
    monkeypatch.setenv("XDG_STATE_HOME", str(home))
    return points
