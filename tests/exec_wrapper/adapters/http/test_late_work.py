"""Interleavings in which a thread that still works for a request looks idle."""

import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import cast

import pytest

from exec_wrapper.adapters.http import late_work, process_table
from exec_wrapper.adapters.shim import READ_WRITE, Shim
from tests.waiting import until

pytestmark = pytest.mark.slow


class Scene:
    """Stands in for the shim's page. A database's sleep ends just as the adapter reads it in its second pass."""

    access, database_messages, may_have_loop = READ_WRITE, 0, True

    def __init__(self, resources: ExitStack) -> None:
        self._resources, self._has_waited = resources, False
        self._busy: subprocess.Popen[bytes] | None = None
        self.member = self.start()
        self.databases = [self.member.pid]

    def start(self) -> subprocess.Popen[bytes]:
        """Return a process that is idle until its input is closed."""
        process = subprocess.Popen(["sh", "-c", "read line; while :; do :; done"], stdin=subprocess.PIPE)
        self._resources.enter_context(process)
        self._resources.callback(process.kill)
        until(lambda: not process_table.threads(process.pid)[process.pid].is_running, "the process waits")
        return process

    def waits_for(self, after_sleep: Callable[[], subprocess.Popen[bytes]]) -> bool:
        """Return whether the adapter waits for the process that becomes busy after the sleep."""
        self._after_sleep = after_sleep
        work = late_work.LateWork(cast(Shim, self), process_table.new_tag(), self.databases.copy, lambda: None)
        work.await_end(time.monotonic() + 600, self._end_work)
        return self._busy is not None and self._busy.returncode is not None

    def _end_work(self) -> None:
        self._has_waited = True
        if self._busy is not None:
            self._busy.kill()
            self._busy.wait()

    def sleeps(self) -> dict[int, float]:
        if self._has_waited and self._busy is None:
            self._busy = self._after_sleep()
            assert self._busy.stdin is not None
            self._busy.stdin.close()
        return {} if self._busy else {self.member.pid: 0.0}

    def alarms(self) -> dict[int, float]:
        return {}

    def members(self) -> list[int]:
        return [self.member.pid]

    def workers(self) -> list[int]:
        return []

    def asked_threads(self) -> list[int]:
        return []


@pytest.fixture
def scene() -> Iterator[Scene]:
    with ExitStack() as resources:
        yield Scene(resources)


def test_a_sleep_that_ends_during_a_pass_does_not_end_the_request(scene: Scene) -> None:
    assert scene.waits_for(lambda: scene.member)


def test_a_database_process_for_a_late_connection_is_watched(scene: Scene, monkeypatch: pytest.MonkeyPatch) -> None:
    def connect() -> subprocess.Popen[bytes]:
        backend = scene.start()
        scene.databases.append(backend.pid)
        return backend

    monkeypatch.setattr(late_work, "DATABASE_WAIT_S", 600)
    assert scene.waits_for(connect)
