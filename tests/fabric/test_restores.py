"""After a restore, a channel continues only if no organization has signed or accepted more than the cell has."""

import asyncio

import pytest

from benchmarks.fabric.channels import CHANNEL, channel_config, out_of
from images.fabric_orderer import requests, service
from images.fabric_orderer.confirmations import Confirmation
from images.fabric_orderer.messages import Refused
from tests.fabric.world import ORDERERS, ORG1, Proxy, organization, simulate

FIRST, SECOND = (ORG1.client.envelope(CHANNEL, data) for data in (b"first", b"second"))


async def statuses(world, envelope: bytes) -> list[int]:
    return [(await proxy.broadcast(envelope))[0].status for proxy in world.proxies]


def test_two_of_four_organizations_do_not_replace_a_block_that_the_other_two_have_signed() -> None:
    async def scenario(world) -> None:
        for proxy in world.proxies[2:]:
            proxy.stop()
        await asyncio.sleep(1)
        backup = world.backup()
        assert (await world.proxies[0].broadcast(FIRST))[0].status == 200
        await asyncio.sleep(5)
        assert world.proxies[0].channel.sealed == 2
        world.restore(backup)
        for index in range(4):
            world.restart(index)
        await asyncio.sleep(5)
        assert await statuses(world, SECOND) == [503] * 4
        assert "waiting for Orderer1, Orderer2 to confirm" in world.proxies[3].channel.trouble

    orderers = [*ORDERERS, organization("Orderer4")]
    config = channel_config(orderers, [ORG1])
    policy = out_of(2, *(f"{one.name}.orderer" for one in orderers))
    config.channel_group.groups["Orderer"].policies["BlockValidation"].policy.CopyFrom(policy)
    simulate(scenario, config)


def test_a_proxy_that_has_never_run_does_not_begin_an_emptied_channel_alone() -> None:
    async def scenario(world) -> None:
        empty = world.backup()
        world.proxies[2].stop()
        await asyncio.sleep(1)
        assert (await world.proxies[0].broadcast(FIRST))[0].status == 200
        await asyncio.sleep(5)
        world.restore(empty)
        world.restart(2)
        await asyncio.sleep(5)
        assert await statuses(world, SECOND) == [503] * 3

    simulate(scenario)


def test_a_lost_envelope_stops_the_channel_until_its_proxy_gives_up_its_record() -> None:
    async def scenario(world) -> None:
        await world.settle()
        backup = world.backup()
        assert (await world.proxies[0].broadcast(FIRST))[0].status == 200
        world.restore(backup)
        world.restart(0)
        await asyncio.sleep(5)
        assert await statuses(world, SECOND) == [503] * 3
        assert f"lost 1 of the accepted envelopes in {world.proxies[0].last.path}" in world.proxies[0].lines[-1]
        world.restart(0, forgets=True)
        await world.settle()
        assert (await world.proxies[1].broadcast(SECOND))[0].status == 200

    simulate(scenario)


def test_an_operator_can_go_on_without_an_organization_but_only_in_the_named_cell() -> None:
    async def scenario(world) -> None:
        await world.settle()
        world.proxies[2].stop()
        world.restore(world.backup())
        await asyncio.sleep(5)
        assert f"--fabric-accept-loss {world.cell_id.hex()[:16]}" in world.proxies[0].channel.trouble
        for index in (0, 1):
            world.restart(index, accepts_loss=True)
        assert (await world.proxies[0].broadcast(FIRST))[0].status == 200
        await asyncio.sleep(5)
        assert (await world.fetch(), world.ledger.envelopes) == (200, [FIRST])
        world.restore(world.backup())
        assert (await world.proxies[0].broadcast(SECOND))[0].status == 503

    simulate(scenario)


def test_an_envelope_is_not_acknowledged_if_another_cell_takes_over_before_it_is_recorded() -> None:
    async def scenario(world) -> None:
        await world.settle()
        backup, last = world.backup(), world.proxies[0].last
        last.accept = lambda _: world.restore(backup)
        assert (await world.proxies[0].broadcast(FIRST))[0].status == 503

    simulate(scenario)


def test_only_an_organization_can_confirm_for_itself() -> None:
    async def scenario(world) -> None:
        await world.settle()
        channel, own = world.proxies[0].channel, Confirmation(bytes(32), True, world.proxies[1].last.proxy_id)
        signed, victim = own.signed_bytes(world.proxies[0].last.anchor.channel_id), ORDERERS[1]

        async def awaited_count(named, signer) -> int:
            fields = [*own, named.signature_header().creator, signer.sign(signed)]
            return len((await channel.call(requests.CONFIRM, fields))[3:])

        with pytest.raises(Refused, match="invalid"):
            await awaited_count(victim.orderer, ORDERERS[0].orderer)
        assert [await awaited_count(one, one) for one in (victim.client, victim.orderer)] == [3, 2]

    simulate(scenario)


def test_an_image_without_confirmations_serves_until_it_is_restored(monkeypatch) -> None:
    async def scenario(world) -> None:
        await world.settle()
        assert await statuses(world, FIRST) == [200] * 3
        world.restore(world.backup())
        await asyncio.sleep(1)
        assert await statuses(world, SECOND) == [503] * 3
        assert "image is too old" in world.proxies[0].channel.trouble

    monkeypatch.delitem(service._OPERATIONS, requests.CONFIRM)
    simulate(scenario)


@pytest.mark.parametrize("has_served", [False, True])
def test_a_proxy_does_not_return_to_a_cell_after_it_has_confirmed_another(has_served) -> None:
    """The others rely on its confirmation, so what it accepted in the former cell would be lost."""

    async def scenario(world) -> None:
        await world.settle()
        former, former_id = world.backup(), world.cell_id
        for proxy in () if has_served else world.proxies[1:]:
            proxy.stop()
        world.restore(former)
        await asyncio.sleep(5)
        assert bool(world.proxies[0].channel.trouble) != has_served
        for proxy in world.proxies:
            proxy.stop()
        world.restore(former)
        world.cell_id = former_id
        world.restart(0)
        assert (await world.proxies[0].broadcast(FIRST))[0].status == 503
        assert "has left this cell" in world.proxies[0].channel.trouble
        for accepts_loss in (True, False):
            world.restart(0, accepts_loss=accepts_loss)
            assert (await world.proxies[0].broadcast(FIRST))[0].status == 200

    simulate(scenario)


@pytest.mark.parametrize("is_restarted", [False, True])
def test_a_proxy_notices_that_files_without_its_envelope_were_put_back(is_restarted) -> None:
    async def scenario(world) -> None:
        await world.settle()
        copy = world.backup()
        assert (await world.proxies[0].broadcast(FIRST))[0].status == 200
        world.put_back(copy)
        if is_restarted:
            world.restart(0)
        assert (await world.proxies[0].broadcast(SECOND))[0].status == 503
        assert "lost 1 of the accepted envelopes" in world.proxies[0].channel.trouble

    simulate(scenario)


@pytest.mark.parametrize(("is_lost", "status"), [(False, 200), (True, 503)])
def test_an_envelope_that_is_under_way_while_all_servers_restart_is_looked_for(is_lost, status) -> None:
    async def scenario(world) -> None:
        await world.settle()
        copy = world.backup()
        world.proxies[0].last.accept = lambda _: world.put_back(copy if is_lost else world.backup())
        assert (await world.proxies[0].broadcast(FIRST))[0].status == status

    simulate(scenario)


def test_a_restart_of_all_servers_waits_for_no_organization() -> None:
    async def scenario(world) -> None:
        await world.settle()
        world.proxies[2].stop()
        assert (await world.proxies[0].broadcast(FIRST))[0].status == 200
        world.put_back(world.backup())
        assert (await world.proxies[0].broadcast(SECOND))[0].status == 200

    simulate(scenario)


def test_a_second_proxy_of_an_organization_does_not_confirm_in_place_of_the_first() -> None:
    async def scenario(world) -> None:
        empty = world.backup()
        await world.settle()
        world.proxies.append(Proxy(world, 0, name="second"))
        assert await statuses(world, FIRST) == [200, 200, 200, 503]
        assert f"--fabric-accept-loss {world.proxies[0].last.proxy_id.hex()}" in world.proxies[3].channel.trouble
        for proxy in world.proxies:
            proxy.stop()
        world.proxies[3].kill()
        world.restore(empty)
        world.proxies[3] = Proxy(world, 0, name="second")
        for index in (1, 2):
            world.restart(index, forgets=True)
        world.proxies[2].stop()
        await asyncio.sleep(5)
        assert "waiting for Orderer1, " in world.proxies[1].channel.trouble

    simulate(scenario)


def test_an_operator_can_replace_the_proxy_of_an_organization() -> None:
    async def scenario(world) -> None:
        await world.settle()
        (former := world.proxies[0]).kill()
        for accepted_ids in ([former.last.proxy_id.hex()], []):
            world.proxies[0] = Proxy(world, 0, accepted_ids, "second")
            await world.settle()
            assert (await world.proxies[0].broadcast(FIRST))[0].status == 200
            world.proxies[0].kill()
        world.proxies[0] = Proxy(world, 0)
        assert (await world.proxies[0].broadcast(SECOND))[0].status == 503

    simulate(scenario)
