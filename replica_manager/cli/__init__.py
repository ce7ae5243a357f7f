"""The `spare` command line.

In:    arguments, `SPARE_*` environment variables and the configuration file.
Out:   results on standard output; progress, prompts and errors on standard error; an exit code.
Owns:  command and option names, help texts, and the format of tables and JSON output.
Never: imports a command before it is used, so that `spare --help` stays fast.
"""

import threading
import time
from typing import NoReturn

_THREAD_START_TIMEOUT_S = 2.0


def main() -> NoReturn:
    """Run this process's command line and exit."""
    from replica_manager.cli.root import spare
    from replica_manager.cli.streams import prepare_streams, start_heartbeat
    from replica_manager.system.host_authorities import trust_host_authorities
    from replica_manager.system.path_checks import make_path_checks_strict
    from replica_manager.system.signals import reset_inherited

    reset_inherited()
    trust_host_authorities()
    make_path_checks_strict()
    prepare_streams()
    try:
        start_heartbeat()
        spare.main(prog_name="spare")
    finally:
        _await_starting_threads()
    raise AssertionError("the command group always exits")


def _await_starting_threads() -> None:
    """Wait until every thread has begun to run, which `Thread.start` does not ensure if Ctrl-C interrupts it.

    Debian 12's Python crashes if a thread first runs while the interpreter shuts down. The wait is limited because
    an interrupted `start` may also leave a thread listed that it never created.
    """
    deadline_s = time.monotonic() + _THREAD_START_TIMEOUT_S
    while any(thread.ident is None for thread in threading.enumerate()) and time.monotonic() < deadline_s:
        time.sleep(0.001)
