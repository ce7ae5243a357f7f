"""Simulates clients, peers and proxies of the ordering service: `python -m tests.fabric.checker --seeds 500`.

All proxies must deliver one chain, with every accepted envelope in the order of its stream, and no refused one.
"""

import asyncio
import random
import sys
from collections import Counter
from typing import NamedTuple

from fabric_protos.common import common_pb2

from benchmarks.fabric.channels import CHANNEL, batch_size, channel_config, organization_group
from benchmarks.fabric.organizations import revocation_list
from images.fabric_orderer import requests
from images.fabric_orderer.chain import Limits
from tests.fabric.ledger import difference, edited, setting, signed_update
from tests.fabric.world import ADMINS, ORDERERS, ORG1, ORG2, World, organization, simulate
from tests.simulation.command_line import main

STRANGER, REVOKED = organization("Stranger").client, ORG2.member("client")
EVENTS = ("accepted", "refused", "unknown", "restart", "update", "full store", "junk", "restore refused", "revoked")


class Options(NamedTuple):
    limits: Limits
    count: int
    preferred: int
    loss: float
    restores: bool


def draw_options(seed: int) -> Options:
    draw = random.Random(seed).choice
    limits = Limits(draw([100, 1000, 1 << 18]), draw([500, 1 << 19]), draw([3000, 7 << 20]), draw([3, 4096]))
    return Options(limits, draw([1, 3, 50]), draw([2000, 5000, 9000]), draw([0, 0.03, 0.15]), draw([False, True]))


class Run:
    def __init__(self, world: World, options: Options) -> None:
        self.world, self.options, self.random = world, options, world.random
        self.streams: list[list[bytes]] = []
        """The accepted envelopes of each stream."""
        self.may_appear: set[bytes] = set()
        self.events, self.is_revoked, self.updates = Counter(), False, []

    def _envelope(self) -> tuple[bytes, int]:
        """Return an envelope, and its status unless the cell is unavailable."""
        data, draw = bytes(self.random.choice([0, 10, 500, 4000])), self.random.randrange(50)
        if self.is_revoked and draw % 5 == 0:
            return REVOKED.envelope(CHANNEL, data), 403
        good = self.random.choice([ORG1, ORG2]).client.envelope(CHANNEL, data)
        unsigned = common_pb2.Envelope(payload=common_pb2.Envelope.FromString(good).payload).SerializeToString()
        others = [
            lambda: (b"\xff" + good, 400),
            lambda: (unsigned, 403),
            lambda: (STRANGER.envelope(CHANNEL, data), 403),
            lambda: (ORG1.peer.envelope(CHANNEL, data), 403),
            lambda: (ORG1.client.envelope(CHANNEL, bytes(31_000)), 400),
            lambda: (ORG1.client.envelope(CHANNEL, data, "CONFIG"), 400),
        ]
        return others[draw]() if draw < len(others) else (good, 200)

    async def _client(self) -> None:
        for _ in range(6):
            sent = [self._envelope() for _ in range(self.random.choice([1, 1, 4, 12]))]
            responses = await self.random.choice(self.world.proxies).broadcast(*(one for one, _ in sent))
            self.streams.append(accepted := [])
            for (envelope, status), response in zip(sent, responses, strict=False):
                assert response.status in (status, 503), response
                self.events[{200: "accepted", 503: "unknown"}.get(response.status, "refused")] += 1
                self.events["full store"] += "full" in response.info
                self.events["revoked"] += "revoked" in response.info
                accepted += [envelope] * (response.status == 200)
            for envelope, status in sent:
                if status != 200:  # Nothing after it may be ordered either.
                    break
                self.may_appear.add(envelope)
            await asyncio.sleep(self.random.uniform(0, 0.3))

    async def _peer(self) -> None:
        for _ in range(6):
            await asyncio.sleep(self.random.uniform(0, 0.5))
            await self.world.fetch(self.random.randrange(3), len(self.world.ledger.blocks) - 1)

    async def _administrator(self) -> None:
        edits = [
            setting("Orderer/values:BatchSize", batch_size(self.random.choice([2, 7]), 4000, 30_001)),
            setting("Application/Org3", organization_group(organization("Org3"))),
            setting(
                "Application/Org2/values:MSP", ORG2.msp(revocation_list=[revocation_list(ORG2.authority, REVOKED)])
            ),
        ]
        for edit in self.random.sample(edits, 3):
            await asyncio.sleep(self.random.uniform(0, 0.3))
            await self.world.fetch(self.random.randrange(3), len(self.world.ledger.blocks) - 1)
            former = self.world.ledger.config
            update = signed_update(difference(former, edited(former, edit)), *ADMINS)
            responses = await self.random.choice(self.world.proxies).broadcast(update)
            if responses and responses[0].status == 200:
                self.updates.append(update)
                self.is_revoked |= edit is edits[2]
                self.events["update"] += 1
            elif responses and responses[0].status != 503:
                assert "fetch the configuration again" in responses[0].info, responses

    async def _faults(self) -> None:
        world = self.world
        for _ in range(5):
            await asyncio.sleep(self.random.uniform(0, 0.5))
            fault = self.random.choice(["restart", "quota", "clock", "junk"])
            self.events[fault] += 1
            world.run += 1  # Links are renewed at any time.
            if fault == "restart":
                world.restart(self.random.randrange(3), forgets=self.random.random() < 0.2)
            elif fault == "quota":
                world.set_quota(self.random.choice([40_000, 1 << 30]))
            elif fault == "clock":
                world.clock_offset_s += self.random.choice([-3600, 3600])
            else:
                self._junk()

    def _junk(self) -> None:
        """A faulty proxy sends what a correct one would refuse, and damaged requests."""
        channel, signer = self.world.proxies[0].channel, self.random.choice([ORDERERS[0].client, ORDERERS[1].orderer])
        anchor, header = self.world.proxies[0].last.anchor, signer.signature_header().SerializeToString()
        config = ORDERERS[0].orderer.envelope(CHANNEL, b"", "CONFIG")
        for kind, fields in [
            (requests.APPEND, [channel.config_number, config]),
            (requests.APPEND, [channel.config_number, ORG1.client.envelope("other", b"")]),
            (requests.CONFIGURE, [channel.config_number, config]),
            (requests.SIGN, [header, anchor.number, signer.sign(b"something else")]),
            (requests.CUT, [anchor.number + 1]),
            (requests.JOIN, [config]),
        ]:
            request = bytearray(requests.encode_request(kind, anchor, fields))
            self.world.execute(bytes(request))
            self.world.execute(bytes(request[: self.random.randrange(len(request))]))

    async def _restore(self, *, forgets: bool) -> None:
        """Lose an accepted envelope, in a signed block or not. Nothing may be accepted until a restore has it again."""
        world, draw = self.world, self.random.choice
        older, lost, is_signed = world.backup(), ORG1.client.envelope(CHANNEL, b"lost"), forgets or draw([False, True])
        absent = draw([(), (1,), (2,)])
        for index in absent:
            world.proxies[index].stop()
        assert (await world.proxies[0].broadcast(lost))[0].status == 200
        if is_signed:
            await asyncio.sleep(5)
            await world.fetch()
        newer = world.backup()
        world.restore(older)
        faulty = draw(range(4)) if is_signed else None  # It loses its record, which is within the bound.
        for index in range(3):
            if forgets or index in (faulty, *absent) or draw([False, True]):
                world.restart(index, forgets=forgets or index == faulty)
        for _ in range(3):
            responses = [await one.broadcast(ORG1.client.envelope(CHANNEL, b"other")) for one in world.proxies]
            await asyncio.sleep(1)
            statuses = [await world.fetch(index) for index in range(3)]
            assert [one[0].status for one in responses] == statuses == [503] * 3
        world.restore(newer)
        await world.settle()
        assert world.ledger.envelopes[-1] == lost
        self.events["restore refused"] += 1

    async def _put_back(self) -> None:
        """Lose an accepted envelope in a cell that keeps its id. Its proxy must not go on."""
        world = self.world
        older, lost = world.backup(), ORG1.client.envelope(CHANNEL, b"put back")
        assert (await world.proxies[0].broadcast(lost))[0].status == 200
        newer = world.backup()
        world.put_back(older)
        if self.random.random() < 0.5:
            world.restart(0)
        assert (await world.proxies[0].broadcast(ORG1.client.envelope(CHANNEL, b"other")))[0].status == 503
        world.put_back(newer)
        await world.settle()
        assert world.ledger.envelopes[-1] == lost

    async def go(self, *, forgets: bool = False) -> dict:
        world = self.world
        await world.settle()
        world.loss = self.options.loss
        await asyncio.gather(*(self._client() for _ in range(3)), self._peer(), self._administrator(), self._faults())
        world.loss = 0
        self.may_appear.add(last := ORG1.client.envelope(CHANNEL, b"last"))
        self.streams.append([last] * ((await world.proxies[0].broadcast(last))[0].status == 200))
        world.clock_offset_s += self.random.choice([-3600, 0])  # while a block is open
        await world.settle()
        found = world.ledger.envelopes
        assert len(set(found)) == len(found), "an envelope that was sent once appears twice"
        assert set(found) <= self.may_appear, "a refused envelope is in a block"
        for accepted in self.streams:
            assert [one for one in found if one in accepted] == accepted, "an accepted envelope is lost or out of order"
        for update in self.updates:
            assert any(update in block.data.data[0] for block in world.ledger.blocks), "an accepted update is lost"
        if self.options.restores or forgets:
            world.set_quota(1 << 30)
            await self._restore(forgets=forgets)
            await self._put_back()
        return {"events": dict(+self.events)}


def run_seed(seed: int, trace=None, *, forgets: bool = False) -> dict:
    """With `forgets`, all proxies lose their records at a restore, which forks the chain."""
    options = draw_options(seed)
    config = channel_config(ORDERERS, [ORG1, ORG2], batch_size(options.count, options.preferred, 30_000))
    return simulate(lambda world: Run(world, options).go(forgets=forgets), config, options.limits, seed)


if __name__ == "__main__":
    sys.exit(
        main("fabric", __doc__, seeds=500, draw_options=draw_options, run_seed=run_seed, events=EVENTS, removals={})
    )
