"""The real service and real proxies in one process, on a simulated clock and a faulty path between them."""

import asyncio
import itertools
import random
import tempfile
from collections import Counter
from contextlib import closing, contextmanager
from functools import cache
from pathlib import Path
from unittest import mock

from fabric_protos.orderer import ab_pb2

from benchmarks.fabric.channels import CHANNEL, channel_config, genesis_block, seek
from benchmarks.fabric.organizations import Organization
from exec_wrapper.protocol.operator_requests import encode_quota_request
from exec_wrapper.service_adapter import RequestContext
from images.fabric_orderer.chain import Limits
from images.fabric_orderer.requests import READS
from images.fabric_orderer.service import open_adapter
from replica_manager.protocol.requests import Outcome
from replica_manager.proxy.fabric import files
from replica_manager.proxy.fabric.broadcast import Broadcasts
from replica_manager.proxy.fabric.channel import Cell, Channel
from replica_manager.proxy.fabric.record import LastBlock
from replica_manager.proxy.fabric.streams import AtomicBroadcast
from tests.fabric.ledger import Ledger
from tests.simulation.virtual_loop import VirtualLoop

REQUEST_BYTES_MAX = 1 << 20


@cache
def organization(name: str) -> Organization:
    return Organization(name)


ORDERERS = [organization(f"Orderer{number}") for number in (1, 2, 3)]
ORG1, ORG2 = organization("Org1"), organization("Org2")
ADMINS = [one.admin for one in (ORG1, ORG2, *ORDERERS)]


async def each(messages):
    for message in messages:
        yield message


class Proxy:
    """One run of an organization's proxy."""

    def __init__(self, world: World, index: int, accepted_ids=(), name: str = "proxy") -> None:
        member, self.lines = world.orderers[index].orderer, []
        genesis = files.read_genesis(world.directory / "genesis", 1, REQUEST_BYTES_MAX)
        self.last = LastBlock(world.directory / f"{name}{index}", genesis)
        signer = files.Signer(member.certificate, member.key)
        cell = Cell(world.send, lambda: world.cell_id, accepted_ids, lambda: world.run)
        self.channel = Channel(genesis, signer, self.last, cell, lambda _, line: self.lines.append(line))
        broadcasts = Broadcasts(self.channel, REQUEST_BYTES_MAX)
        self.service = AtomicBroadcast({CHANNEL: broadcasts}, self.lines.append)
        self.tasks = {asyncio.create_task(job) for job in (self.channel.follow(), broadcasts.work())}

    def kill(self) -> None:
        self.last.close()
        self.stop()

    def stop(self) -> None:
        for task in self.tasks:
            task.cancel()

    async def _call(self, responses, kind) -> list:
        """Return the responses until the call or the proxy ends."""
        found = []

        async def collect() -> None:
            async for response in responses:
                found.append(kind.FromString(response))

        self.tasks.add(task := asyncio.create_task(collect()))
        await asyncio.wait([task])
        self.tasks.discard(task)
        task.cancelled() or task.result()
        return found

    async def broadcast(self, *envelopes: bytes) -> list:
        return await self._call(self.service.broadcast(each(envelopes)), ab_pb2.BroadcastResponse)

    async def deliver(self, *requests: bytes) -> list:
        return await self._call(self.service.deliver(each(requests)), ab_pb2.DeliverResponse)


class World:
    """A cell with one active and one passive replica, and a proxy for each orderer organization."""

    def __init__(self, directory: Path, config, limits: Limits, seed: int) -> None:
        self.directory, self.random, self.loss, self.seen = directory, random.Random(seed), 0.0, Counter()
        self.active, self.passive = (open_adapter(directory / name, 1 << 30, limits) for name in ("active", "passive"))
        self._sequences, self.clock_offset_s = itertools.count(1), 0
        genesis = genesis_block(config)
        (directory / "genesis").write_bytes(genesis.SerializeToString())
        self.cell_id, self.run = self.random.randbytes(32), 0
        self.orderers = [organization(name) for name in sorted(config.channel_group.groups["Orderer"].groups)]
        self.ledger = Ledger(genesis, self.orderers)
        self.proxies = [Proxy(self, index) for index in range(len(self.orderers))]

    def execute(self, request: bytes) -> bytes:
        time_us = int((asyncio.get_running_loop().time() + 10**9 + self.clock_offset_s) * 1e6)
        outcome = self.active.execute(request, RequestContext(sequence := next(self._sequences), time_us, bytes(32)))
        assert not outcome.update or request[:1] not in READS
        self.passive.apply_updates([(sequence, outcome.update)] if outcome.update else [], sequence)
        return outcome.reply

    async def send(self, request: bytes) -> tuple[Outcome, bytes]:
        fate = self.random.choice(["refused", "lost", "late"]) if self.random.random() < self.loss else ""
        await asyncio.sleep(self.random.uniform(0.001, 0.02))
        self.seen[fate] += 1
        if fate == "refused":
            return Outcome.UNAVAILABLE, b""
        if fate == "late":
            asyncio.get_running_loop().call_later(self.random.uniform(0, 0.5), self.execute, request)
            return Outcome.UNDECIDED, b""
        reply = self.execute(request)
        await asyncio.sleep(self.random.uniform(0.001, 0.02))
        return (Outcome.UNDECIDED, b"") if fate else (Outcome.ANSWERED, reply)

    def set_quota(self, quota_bytes: int) -> None:
        self.execute(encode_quota_request(quota_bytes))

    def backup(self, adapter=None) -> list[bytes]:
        return list((adapter or self.active).take_state(self.active.cursor(), 1, 1 << 20))

    def restore(self, backup: list[bytes]) -> None:
        self.cell_id = self.random.randbytes(32)
        self.put_back(backup)

    def put_back(self, backup: list[bytes]) -> None:
        """Stop all servers, and start them with copies of their files."""
        self.run += 1
        for adapter in (self.active, self.passive):
            adapter.set_state(self.active.cursor(), 1, iter(backup))

    def restart(self, index: int, *, forgets: bool = False, accepts_loss: bool = False) -> None:
        self.proxies[index].kill()
        if forgets:
            self.proxies[index].last.path.unlink(missing_ok=True)
        self.proxies[index] = Proxy(self, index, [self.cell_id.hex()[:16]] * accepts_loss)

    async def fetch(self, index: int = 0, start: int = 0) -> int:
        """Add the blocks that a proxy has now to the ledger, and return the status."""
        responses = await self.proxies[index].deliver(seek(ORG1.peer, start, "newest"))
        for response in responses:
            if response.HasField("block"):
                self.ledger.add(response.block)
        return responses[-1].status if responses else 0

    async def settle(self) -> None:
        """Let all timeouts pass, and fetch the chain from each proxy."""
        await asyncio.sleep(5)
        assert [await self.fetch(index) for index in range(3)] == [200] * 3


async def _inline(function, *arguments):
    return function(*arguments)


@contextmanager
def _without_waiting():
    """Threads would run on the real clock, and syncs take most of the time."""
    with mock.patch("asyncio.to_thread", _inline), mock.patch("os.fsync"):
        yield


def simulate(scenario, config=None, limits: Limits | None = None, seed: int = 0):
    """Run `scenario(world)`, and return its result."""

    async def run():
        world = World(Path(directory), config or channel_config(ORDERERS, [ORG1, ORG2]), limits or Limits(), seed)
        try:
            result = await scenario(world)
            assert world.backup() == world.backup(world.passive)
            return result
        finally:
            tasks = {task for proxy in world.proxies for task in proxy.tasks}
            for proxy in world.proxies:
                proxy.kill()
            while others := asyncio.all_tasks() - {asyncio.current_task()}:  # After a failure, clients still run.
                for task in others:
                    task.cancel()
                await asyncio.wait(others)
            ends = await asyncio.gather(*tasks, return_exceptions=True)
            world.active.close()
            world.passive.close()
            for error in ends:
                if isinstance(error, Exception):
                    raise error

    with tempfile.TemporaryDirectory() as directory, _without_waiting(), closing(VirtualLoop()) as loop:
        errors = []
        loop.set_exception_handler(lambda _, context: errors.append(context))
        result = loop.run_until_complete(run())
        assert not errors
        return result
