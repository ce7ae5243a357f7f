"""A process that runs one member of SPARE's agreement stage. `systems` starts it, and SIGTERM stops it.

It uses the same Paxos core, driver, on-disk log and mutual TLS links as a replica manager, but does not execute the
entries. It truncates the log as a manager does, with a small record as the checkpoint instead of the cell state.
"""

import argparse
import asyncio
import random
import signal
import sys
from functools import partial
from pathlib import Path
from typing import Any

from agreement.changes import Entry
from agreement.identifiers import Identity, MemberId
from agreement.output import Delivery
from agreement.paxos.messages import Message
from agreement.paxos.node import Node
from agreement.paxos.settings import AgreementSettings
from agreement.paxos.witness import Witness
from agreement.storage import Put
from benchmarks.replicated_logs.member_protocol import Acknowledge, serve
from replica_manager.config.key_files import identity_uri, member_files
from replica_manager.server.ordering.member_driver import AgreementDriver, DriverHandler, MemberDriver
from replica_manager.server.peers.channel import ChannelHandler, PeerChannel
from replica_manager.server.peers.hello import DEFAULT_HELLO
from replica_manager.server.peers.tls import PeerCredentials, PeerTls
from replica_manager.server.peers.transport import TlsPeerTransport
from replica_manager.server.storage.stable_log import SqliteStableStorage
from replica_manager.system import event_loop
from replica_manager.system.clock import monotonic_ms
from replica_manager.system.event_loop import end_on_failure

CELL = "bench"
CHECKPOINT_ENTRIES = 20_000
"""The number of entries between two log truncations, like `[limits] log_entries_max`."""
CHECKPOINT_KEY = b"b/checkpoint"


class SpareMember:
    """A server or a witness, as a `LogMember`."""

    def __init__(self, options: argparse.Namespace, ended: asyncio.Future[str]) -> None:
        """Open the log. The member communicates only after its transport is opened."""
        members = [member_of(word.partition("=")[0]) for word in options.members]
        addresses = {member_of(word.partition("=")[0]): _address(word) for word in options.members}
        self.own = own = member_of(options.own)
        files = member_files(options.keys, own)
        tls = PeerTls(PeerCredentials(files.authority, files.certificate, files.key, partial(identity_uri, CELL)))
        self._ended = ended
        self._awaited: dict[int, Acknowledge] = {}
        self._compacted = self._checkpoint = 0
        self.storage = SqliteStableStorage(options.directory / "agreement.db", options.durability, on_sync_failure=None)
        self.channel: PeerChannel[Message] = PeerChannel(
            Message,
            ChannelHandler(self._on_messages, lambda _: None, lambda _: None, lambda _: None),
            lambda handler: TlsPeerTransport(
                addresses, own, tls, handler, generator=random.Random(), hello=lambda: DEFAULT_HELLO
            ),
        )
        ports: dict[str, Any] = {
            "post": self.channel.post,
            "flush": self.channel.flush,
            "handler": DriverHandler(self._deliver, lambda _: None, self._on_failure, on_written=None),
        }
        identities = [Identity(member, 1) for member in members]
        identity, settings = Identity(own, 1), AgreementSettings()
        self.driver: MemberDriver[Any]
        if own.is_server:
            node = Node.bootstrap(identity, settings, identities, random.Random(), monotonic_ms())
            self.driver = AgreementDriver(node, self.storage, **ports)
        else:
            self.driver = MemberDriver(
                Witness.bootstrap(identity, settings, identities, monotonic_ms()), self.storage, **ports
            )

    def append(self, payload: bytes, acknowledge: Acknowledge) -> None:
        """See `LogMember`. The request is acknowledged when this server delivers its entry."""
        assert isinstance(self.driver, AgreementDriver)
        self._awaited[self.driver.propose(payload)] = acknowledge

    def status(self) -> dict[str, Any]:
        peers = self.channel.transport.counters
        return {
            "is_leader": isinstance(self.driver.core, Node) and self.driver.core.is_leader,
            "counters": {"syncs": self.storage.counters.sync_count, "peer_bytes": peers.sent_byte_count},
        }

    def end(self) -> None:
        """Make `run_member` return."""
        if not self._ended.done():
            self._ended.set_result("signal")

    async def close(self) -> None:
        """Close the driver, the peer connections and the log."""
        self.driver.close()
        await self.channel.transport.close()
        self.storage.close()

    def _on_messages(self, sender: MemberId, messages: list[Message]) -> None:
        for message in messages:
            self.driver.receive(sender, message)

    def _deliver(self, deliveries: tuple[Delivery, ...]) -> None:
        own = self.own.number
        for delivery in deliveries:
            entry = delivery.entry
            if isinstance(entry, Entry) and entry.server == own:
                self._awaited.pop(entry.number)(True)
        if deliveries[-1].sequence - self._checkpoint >= CHECKPOINT_ENTRIES:
            self._write_checkpoint(deliveries[-1].sequence)

    def _write_checkpoint(self, sequence: int) -> None:
        driver = self.driver
        assert isinstance(driver, AgreementDriver)
        self._checkpoint = sequence
        record = Put(CHECKPOINT_KEY, str(sequence).encode())
        driver.write_application((record,), lambda: driver.compact(sequence))

    def _on_failure(self, error: Exception) -> None:
        if not self._ended.done():
            self._ended.set_exception(error)


def member_of(name: str) -> MemberId:
    """Return the member that `s0` or `w0` names."""
    number = int(name[1:])
    return MemberId.server(number) if name[0] == "s" else MemberId.witness(number)


def _address(word: str) -> tuple[str, int]:
    host, _, port = word.partition("=")[2].rpartition(":")
    return host, int(port)


async def run_member(options: argparse.Namespace) -> None:
    """Run one member until SIGTERM."""
    loop = asyncio.get_running_loop()
    ended: asyncio.Future[str] = loop.create_future()

    def fail(reason: str) -> None:
        if not ended.done():
            ended.set_exception(RuntimeError(reason))

    end_on_failure(loop, lambda name, data: print(name, dict(data), file=sys.stderr), fail)  # noqa: T201
    member = SpareMember(options, ended)
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, member.end)
    await member.channel.transport.open()
    if options.port:
        await serve(member, options.port)
    try:
        await ended
    finally:
        await member.close()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("own", help="s0, s1, w0")
    parser.add_argument("members", nargs="+", help="MEMBER=HOST:PORT")
    parser.add_argument("--directory", type=Path, required=True)
    parser.add_argument("--keys", type=Path, required=True)
    parser.add_argument("--durability", choices=("sync", "none"), required=True)
    parser.add_argument("--port", type=int, default=0, help="port for clients (servers only)")
    event_loop.run(run_member(parser.parse_args()))


if __name__ == "__main__":
    main()
