"""A command that Ctrl-C interrupts while it starts a thread exits normally."""

import os
import subprocess
import sys

import pytest

PROGRAM = """
import os, threading
import click
from replica_manager.cli import main, root

def interrupt():
    raise KeyboardInterrupt

def work():
    # On one processor and with this policy, a new thread does not preempt the main thread.
    os.sched_setaffinity(0, [min(os.sched_getaffinity(0))])
    os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
    thread = threading.Thread(daemon=True)
    thread._started.wait = interrupt
    thread.start()

root.spare.resolve_command = lambda *_: ("work", click.Command("work", callback=work), [])
main()
"""


@pytest.mark.slow
def test_a_thread_that_has_not_run_yet_does_not_crash_the_exit():
    environment = {**os.environ, "PYTHONMALLOC": "debug"}  # overwrites freed memory
    for _ in range(5):  # the scheduler decides whether a run meets the race
        result = subprocess.run(
            [sys.executable, "-c", PROGRAM, "work"], env=environment, capture_output=True, check=False
        )
        assert (result.returncode, result.stderr.strip()) == (130, b"interrupted")
