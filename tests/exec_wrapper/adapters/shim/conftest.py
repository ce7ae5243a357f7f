"""Runs Python statements under the shim."""

import ast
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from exec_wrapper.adapters.shim import Shim

NOW_S = 1_500_000_000
SEED = bytes(range(32))
PRELUDE = "import ctypes, os, queue, select, socket, subprocess, sys, threading, time\nc = ctypes.CDLL(None)\n"
Run = Callable[..., Any]


@pytest.fixture
def shim(shim_library: str, tmp_path: Path) -> Iterator[Shim]:
    with closing(Shim(shim_library, tmp_path / "run")) as shim:
        yield shim


@pytest.fixture
def run(shim: Shim, tmp_path: Path) -> Run:
    """Run Python statements inside a request; return the value that they leave in `result`."""

    def run(code: str, seed: bytes = SEED, now_s: int = NOW_S, is_database: bool = False) -> Any:
        command = [sys.executable, "-S", "-c", f"{PRELUDE}{code}\nprint(repr(result))"]
        environment = shim.preloaded(dict(os.environ), is_database)
        with shim.request(now_s * 1_000_000, seed):
            output = subprocess.check_output(command, env=environment, cwd=tmp_path, text=True, timeout=120)
        return ast.literal_eval(output)

    return run
