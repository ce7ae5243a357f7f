"""A proxy says so when its channel cannot make progress, and only then."""

import asyncio
from contextlib import closing
from unittest import mock

import pytest
from fabric_protos.orderer import ab_pb2

from benchmarks.fabric.channels import CHANNEL, batch_size, channel_config, genesis_block, seek
from benchmarks.fabric.organizations import issue
from images.fabric_orderer.blocks import Header
from replica_manager.protocol.control_errors import ProcessError
from replica_manager.protocol.requests import Outcome
from replica_manager.proxy.fabric.channel import STALL_S, Cell, Channel
from replica_manager.proxy.fabric.files import Signer, read_genesis
from replica_manager.proxy.fabric.reach import watch_reach
from replica_manager.proxy.fabric.record import LastBlock
from replica_manager.records.events.rate import EventRate
from tests.fabric.ledger import difference, edited, setting, signed_update
from tests.fabric.world import ORDERERS, ORG1, each, simulate

pytestmark = pytest.mark.long
FIRST, SECOND, THIRD = (ORG1.client.envelope(CHANNEL, data) for data in (b"first", b"second", b"third"))


def test_a_channel_that_lacks_signatures_is_reported_and_refuses_until_they_come() -> None:
    async def scenario(world) -> None:
        alone = world.proxies[0]
        await world.settle()
        for task in (*world.proxies[1].tasks, *world.proxies[2].tasks):
            task.cancel()
        await asyncio.sleep(STALL_S + 1)
        assert (await alone.broadcast(FIRST))[0].status == 200
        waiting = asyncio.create_task(alone.deliver(seek(ORG1.peer, 0, 9)))
        await asyncio.sleep(STALL_S - 1)
        assert (alone.channel.trouble, waiting.done()) == ("", False)
        await asyncio.sleep(3)
        assert [one.status for one in waiting.result()] == [0, 503]
        (response,) = await alone.broadcast(SECOND)
        for text in (response.info, alone.channel.trouble, alone.lines[-1]):
            assert "block 1 has lacked signatures" in text
        assert (response.status, await world.fetch()) == (503, 200)
        world.restart(1)
        await asyncio.sleep(1)
        assert (alone.channel.trouble, alone.lines[-1]) == ("", "channel one: serving, with 2 blocks")
        assert (await alone.broadcast(THIRD))[0].status == 200
        await asyncio.sleep(1)
        assert (await world.fetch(), world.ledger.envelopes) == (200, [FIRST, THIRD])

    simulate(scenario)


def test_a_proxy_whose_disk_hangs_is_reported_and_sends_its_peers_elsewhere() -> None:
    async def scenario(world) -> None:
        proxy, is_back, writes = world.proxies[0], asyncio.Event(), []

        async def hanging(write, header) -> None:
            if write.__self__ is proxy.last:
                writes.append(header.number)
                await is_back.wait()
            write(header)

        await world.settle()
        waiting = asyncio.create_task(proxy.deliver(seek(ORG1.peer, 1, 9)))
        with mock.patch("asyncio.to_thread", hanging):
            for envelope in (FIRST, SECOND):
                assert (await world.proxies[1].broadcast(envelope))[0].status == 200
                await asyncio.sleep(STALL_S + 2)
                assert f"{proxy.last.path} cannot be written" in proxy.channel.trouble
                assert [one.status for one in waiting.result()] == [503]
                assert (await asyncio.wait_for(proxy.broadcast(THIRD), 1))[0].status == 503
            assert writes == [1], "an earlier write could overtake a later one"
            is_back.set()
            await world.settle()
        assert (proxy.channel.trouble, proxy.last.anchor.number, world.ledger.envelopes) == ("", 2, [FIRST, SECOND])

    simulate(scenario)


def test_a_block_whose_signatures_the_cell_has_lost_is_not_delivered_without_them() -> None:
    async def scenario(world) -> None:
        proxy = world.proxies[0]
        await world.settle()
        for task in (*world.proxies[1].tasks, *world.proxies[2].tasks):
            task.cancel()
        await proxy.broadcast(FIRST)
        await asyncio.sleep(1)
        unsealed = world.backup()
        world.restart(1)
        await asyncio.sleep(1)
        responses = proxy.service.deliver(each([seek(ORG1.peer, 0, 1)]))
        await anext(responses)
        for task in world.proxies[1].tasks:
            task.cancel()
        world.restore(unsealed)  # As the promotion of a standby does, between two blocks of one call
        assert [ab_pb2.DeliverResponse.FromString(one).status async for one in responses] == [503]
        world.restart(1)
        world.restart(2)
        await world.settle()
        assert world.ledger.envelopes == [FIRST]

    simulate(scenario)


def test_a_proxy_judges_its_certificate_by_the_newest_configuration() -> None:
    async def scenario(world) -> None:
        admin = issue(other, "admin", ["admin"])
        former = world.ledger.config
        update = signed_update(
            difference(former, edited(former, setting(path, ORDERERS[0].msp()))), admin, sender=ORG1.admin
        )
        await world.settle()
        assert "cannot sign blocks" in world.proxies[0].lines[-1]
        assert (await world.proxies[0].broadcast(FIRST))[0].status == 503
        assert (await world.proxies[1].broadcast(update))[0].status == 200
        await world.settle()
        assert "serving" in world.proxies[0].lines[-1]
        world.restart(0)
        await world.settle()
        assert world.proxies[0].lines == ["channel one: serving, with 2 blocks"]

    path, other = "Orderer/Orderer1/values:MSP", issue("Orderer1", "former", is_authority=True)
    simulate(scenario, edited(channel_config(ORDERERS, [ORG1]), setting(path, ORDERERS[0].msp(root_certs=[other.pem]))))


def test_a_proxy_serves_no_second_chain_under_one_name(tmp_path) -> None:
    def last_block(count: int, channel: str = CHANNEL) -> LastBlock:
        block = genesis_block(channel_config(ORDERERS, [ORG1], batch_size(count)), channel)
        (tmp_path / "block").write_bytes(block.SerializeToString())
        return LastBlock(tmp_path, read_genesis(tmp_path / "block", 1, 1 << 20))

    last_block(1).close()  # No block has followed this one.
    for channel in (CHANNEL, "a" * 248, "a" * 249):
        last = last_block(2, channel)
        last.advance(Header(1, last.anchor.hash, bytes(32), 0))
        last.close()
    with pytest.raises(ProcessError, match="another genesis block"):
        last_block(3)


def test_the_limit_on_log_lines_hides_no_channel(tmp_path) -> None:
    """Each line is written only once, and may name a file that the operator has to delete."""

    async def unavailable(_request: bytes) -> tuple[Outcome, bytes]:
        return Outcome.UNAVAILABLE, b""

    def log(kind: str, line: str) -> None:
        lines.extend([line] * rate.admits(kind, 0))

    async def scenario(world) -> None:
        member = ORDERERS[0].orderer
        for name in names:
            (tmp_path / "block").write_bytes(genesis_block(world.ledger.config, name).SerializeToString())
            genesis = read_genesis(tmp_path / "block", 1, 1 << 20)
            with closing(LastBlock(tmp_path, genesis)) as last:
                channel = Channel(genesis, Signer(member.certificate, member.key), last, Cell(unavailable, bytes), log)
                with pytest.raises(TimeoutError):
                    await asyncio.wait_for(channel.follow(), 1)
                channel.problem = ""
                with pytest.raises(TimeoutError):
                    await asyncio.wait_for(watch_reach(channel, list, log), 1)

    rate, lines, names = EventRate(1, 1.0), [], ["one", "two"]
    simulate(scenario)
    assert [line.partition(":")[0] for line in lines] == [f"channel {name}" for name in names for _ in range(2)]
