"""The signals of a member, and those that `spare` inherits."""

import subprocess
import sys

MEMBER = """
import asyncio, signal
from replica_manager.system import event_loop, signals

async def run():
    signals.handle_member_signals(stop=print, stop_as_planned=print, reload=lambda: print("reloaded"))
    await asyncio.sleep(0)

signals.defer_reload()
signal.raise_signal(signal.SIGHUP)
event_loop.run(run())
"""


def test_a_member_that_gets_sighup_while_it_starts_reloads_once_it_runs() -> None:
    assert subprocess.check_output([sys.executable, "-c", MEMBER], text=True, timeout=60) == "reloaded\n"


COMMAND = """
import signal, subprocess
from replica_manager.cli import main

signal.signal(signal.SIGCHLD, signal.SIG_IGN)
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
try:
    main()
finally:
    print(subprocess.call(["false"]), subprocess.call(["sh", "-c", "kill $$"]))
"""


def test_a_parent_that_ignores_or_blocks_signals_hides_no_failure_of_a_program() -> None:
    output = subprocess.check_output([sys.executable, "-c", COMMAND, "--version"], text=True, timeout=60)
    assert output.splitlines()[-1] == "1 -15"
