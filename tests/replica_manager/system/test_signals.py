"""The signals of a member."""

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
