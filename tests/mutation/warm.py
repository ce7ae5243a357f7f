"""A process that imports the tests and the simulator once, and forks a trial for each mutant.

It is a pytest plugin (`-p tests.mutation.warm`). After collecting the tests it serves the socket in `CHANNEL_VARIABLE`
instead of running them. It first sends `{"ready": true}`; no mutant may be planted before that. A request is one line
with a `trial.Request`. The answers are `{"pid": …}` when the trial has started (`null` if this mutant needs a new
import), and then `{"code": …}` with its exit code.
"""

import gc
import json
import os
import signal
import socket
import sys
import traceback
from pathlib import Path
from types import FrameType
from typing import IO, NoReturn

import pytest

from tests.mutation.graft import Graft, Orchard, sources_below
from tests.mutation.mutants import target_modules
from tests.mutation.trial import (
    SIMULATORS,
    FirstFailure,
    Request,
    limit_memory,
    load_hypothesis_profile,
    require_own_tree,
    simulate,
    try_items,
    try_seeds,
    write_killer,
)

CHANNEL_VARIABLE = "MUTANTS_CHANNEL"


class WarmParent(FirstFailure):
    """The plugin."""

    def __init__(self, root: Path, channel: socket.socket) -> None:
        """Read the modules before anything imports them, and record which functions are called from now on."""
        self._root = root
        self._channel = channel
        self._sources = sources_below(root, target_modules(root))
        self._called: set[str] = set()
        sys.setprofile(self._note)

    def _note(self, frame: FrameType, event: str, _argument: object) -> None:
        code = frame.f_code
        if event == "call" and code.co_filename in self._sources:
            self._called.add(f"{code.co_filename}:{code.co_qualname.partition('.<locals>')[0]}")

    @pytest.hookimpl(tryfirst=True)
    def pytest_collection(self) -> None:
        """Called when `tests/conftest.py` has been imported."""
        load_hypothesis_profile()

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtestloop(self, session: pytest.Session) -> bool:
        """Serve requests until the runner closes the socket."""
        for simulator in SIMULATORS:
            simulate(simulator)  # imported for the children
        assert not session.testsfailed, "tests cannot be collected without any mutant"
        sys.setprofile(None)
        for file in self._sources:
            require_own_tree(str(Path(file).relative_to(self._root)))
        gc.unfreeze()  # `tests/conftest.py` has frozen the functions, which hides them from the orchard
        orchard = Orchard(self._sources, self._called)
        items = {item.nodeid: item for item in session.items}
        gc.collect()
        gc.freeze()  # otherwise garbage collection in a child would touch, and so copy, every page
        with self._channel.makefile("rw") as stream:
            _answer(stream, ready=True)
            for line in stream:
                self._serve(Request.parse(line), orchard, items, stream)
        return True

    def _serve(self, request: Request, orchard: Orchard, items: dict[str, pytest.Item], stream: IO[str]) -> None:
        file = self._root / request.module
        graft = orchard.graft(str(file), file.read_text()) if str(file) in self._sources else None
        if graft is None:
            _answer(stream, pid=None)
            return
        pid = os.fork()
        if pid == 0:
            self._child(request, graft, items)
        _answer(stream, pid=pid)
        os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)
        _end_session(pid)  # the pid cannot be reused until it is waited for
        _, status = os.waitpid(pid, 0)
        _answer(stream, code=os.waitstatus_to_exitcode(status))

    def _child(self, request: Request, graft: Graft, items: dict[str, pytest.Item]) -> NoReturn:
        try:
            os.setsid()
            log = os.open(f"{request.result}.log", os.O_WRONLY | os.O_CREAT | os.O_TRUNC)
            os.dup2(log, 1)
            os.dup2(log, 2)
            self._channel.close()
            limit_memory()
            graft.apply()
            write_killer(request, try_seeds(request) if request.are_seeds else try_items(request, items, self))
            os._exit(0)
        except BaseException:  # noqa: BLE001  # nothing of this may come back into the parent's loop
            traceback.print_exc()
            sys.stderr.flush()
        finally:
            os._exit(1)


def _answer(stream: IO[str], **answer: int | bool | None) -> None:
    stream.write(json.dumps(answer) + "\n")
    stream.flush()


def _end_session(pid: int) -> None:
    """Kill the processes that a trial left running."""
    try:
        os.killpg(pid, signal.SIGKILL)
    except ProcessLookupError, PermissionError:
        return


@pytest.hookimpl(tryfirst=True)
def pytest_load_initial_conftests(early_config: pytest.Config) -> None:
    """Register before anything of the project is imported."""
    channel = os.environ.pop(CHANNEL_VARIABLE, None)
    if channel is not None:
        own_end = socket.socket(fileno=int(channel))
        own_end.set_inheritable(False)
        parent = WarmParent(Path.cwd(), own_end)
        early_config.pluginmanager.register(parent, "mutants-warm-parent")
