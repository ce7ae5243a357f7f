"""The unreplicated baseline: the NFS front and the adapter in one process. Other options go to `exec_wrapper.nfs`."""

import argparse
import asyncio
import time
from pathlib import Path

from benchmarks.harness.bare_service import BareService, BareSite
from benchmarks.harness.report import log_line
from exec_wrapper.main import load_adapter
from exec_wrapper.protocol.nfs.payloads import WRITE_PREFIX
from exec_wrapper.service_adapter import ServiceAdapter
from replica_manager.intake.front_door import FrontDoor
from replica_manager.protocol.addresses import parse_address
from replica_manager.protocol.requests import ReplySink, Submission
from replica_manager.proxy.nfs.listener import CONNECTIONS_MAX, NfsListener
from replica_manager.proxy.nfs.part import LOOPBACK_NETWORKS
from replica_manager.proxy.nfs.relay import Relay
from replica_manager.system.event_loop import run


class DurableService(BareSite):
    """Executes in the event loop, and syncs before it replies. As in a cell, concurrent changes share one sync."""

    def __init__(self, adapter: ServiceAdapter) -> None:
        super().__init__(adapter, 0)
        self._sequence = adapter.cursor() - 1
        self._unsynced: list[tuple[ReplySink, Submission, bytes]] = []

    def submit(self, sink: ReplySink, submission: Submission) -> None:
        """Execute a request. The reply to a write, or to any request after an unsynced write, waits for the sync."""
        if not self._unsynced and not submission.payload.startswith(WRITE_PREFIX):
            BareService.submit(self, sink, submission)
            return
        if not self._unsynced:
            asyncio.get_running_loop().call_soon(self._sync)
        self._unsynced.append((sink, submission, self.execute(submission.payload)))

    def _sync(self) -> None:
        self._adapter.sync()
        synced, self._unsynced = self._unsynced, []
        for answer in synced:
            self.answer(*answer)


async def _serve() -> None:
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument("--nfs-listen", type=parse_address, required=True)
    parser.add_argument("--nfs-key", type=Path, required=True)
    parser.add_argument("--nfs-any-port", action="store_true")
    options, others = parser.parse_known_args()
    service = DurableService(load_adapter("exec_wrapper.nfs", others))
    relay = Relay(service, options.nfs_key.read_bytes(), lambda _, line: log_line(line))
    limits = LOOPBACK_NETWORKS, FrontDoor(), CONNECTIONS_MAX
    listener = NfsListener(relay, *limits, log_line, time.monotonic, believes_any_port=options.nfs_any_port)
    server = await asyncio.get_running_loop().create_server(listener.connection, *options.nfs_listen)
    log_line(f"listening for NFS clients on {options.nfs_listen.text}")
    await server.serve_forever()


if __name__ == "__main__":
    run(_serve())
