"""One member of a PySyncObj cluster as a process.

The object keeps nothing: applying an entry does no work, as in `spare_member`.  Its thread is PySyncObj's own
(`autoTick`, as its manual shows), clients are served by the event loop beside it.

`appendEntriesUseBatch = False`: with its default, `True`, an entry waits for the next heartbeat, up to 0.1 s, and a
closed loop of n requests then ends at some 10 n/s whatever the machine can do.  Its manual names the setting for this.
Everything else is as it comes.  A journal file makes entries outlive a process; PySyncObj writes it through a memory
map and never syncs it (`FileJournal.flush` exists, nothing calls it before the end), so a power cut may take them.
Source: PySyncObj 0.3.17, `journal.py`, `config.py`.

Run by `systems`; ends with SIGTERM.
"""

import argparse
import asyncio
import os
import signal
from pathlib import Path
from typing import Any

from pysyncobj import FAIL_REASON, SyncObj, SyncObjConf, replicated

from benchmarks.replicated_logs.member_front import Acknowledge, serve
from replica_manager.system import event_loop


class Log(SyncObj):  # type: ignore[misc]
    """A replicated object with one method that does nothing."""

    @replicated  # type: ignore[untyped-decorator]
    def append(self, payload: bytes) -> None:
        """Take an entry."""


class PySyncObjMember:
    """The cluster's member in this process."""

    def __init__(self, own: str, others: list[str], journal: Path) -> None:
        """Start it."""
        self._loop = asyncio.get_running_loop()
        self._log = Log(own, others, conf=SyncObjConf(journalFile=str(journal), appendEntriesUseBatch=False))

    def append(self, payload: bytes, acknowledge: Acknowledge) -> None:
        """See `LogMember`; the callback runs in PySyncObj's thread when the entry was applied here."""
        self._log.append(
            payload,
            callback=lambda _, reason: self._loop.call_soon_threadsafe(acknowledge, reason == FAIL_REASON.SUCCESS),
        )

    def status(self) -> dict[str, Any]:
        """See `LogMember`."""
        status = self._log.getStatus()
        is_leader = status["leader"] == status["self"] and status["has_quorum"]
        return {"is_leader": is_leader, "counters": {}}


async def run_member(options: argparse.Namespace) -> None:
    """Run one member until SIGTERM."""
    member = PySyncObjMember(options.own, options.others, options.directory / "journal")
    await serve(member, options.port)
    ended = asyncio.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, ended.set)
    await ended.wait()


def main() -> None:
    """Run from the command line."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("own", help="HOST:PORT among the members")
    parser.add_argument("others", nargs="+", help="HOST:PORT")
    parser.add_argument("--directory", type=Path, required=True)
    parser.add_argument("--port", type=int, required=True, help="for clients")
    event_loop.run(run_member(parser.parse_args()))
    # Its thread ends with the main thread only at its next tick, and has nothing to save.
    os._exit(0)


if __name__ == "__main__":
    main()
