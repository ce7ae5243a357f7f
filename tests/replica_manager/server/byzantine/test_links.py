"""The links of one server on loopback, with the test at the other end of each."""

import asyncio
import math
import time
from collections import Counter

import pytest
from msgspec.structs import replace

from agreement.pbft.membership import Copied, Pairing
from agreement.pbft.messages import Fetch, Request
from replica_manager.byzantine.client_messages import (
    NAME_TAKEN,
    Confirmed,
    Ordered,
    Reply,
    Submit,
    ToClient,
)
from replica_manager.byzantine.link_proof import (
    LENGTH,
    UNPROVEN_FRAME_BYTES_MAX,
    LinkProof,
    frame_of,
    prove,
)
from replica_manager.byzantine.messages import StateFetched
from replica_manager.byzantine.replies import LOST
from replica_manager.byzantine.signing import Ed25519Signer
from replica_manager.deploy.machine.loopback_ports import free_port
from replica_manager.server.byzantine.links import CLIENT_QUEUE_BYTES_MAX, READ_AHEAD_BYTES
from replica_manager.server.peers.connection import READ_BUFFER_BYTES
from tests.agreement.pbft.fake_signer import handover_of
from tests.replica_manager.server.byzantine.keyed_cell import dial
from tests.replica_manager.server.byzantine.link_bench import TIMEOUT_S, Bench, on_bench
from tests.waiting import eventually

pytestmark = pytest.mark.slow


@on_bench
async def test_a_large_request_may_follow_the_proof_at_once(bench: Bench) -> None:
    end, submit = await bench.dial("proxy"), Submit(Request("proxy", 0, 1, 0, (bytes(1_000_000),)))
    end.send(prove(bench.first, bench.signer, "proxy", end.binding), submit)
    await eventually(lambda: bench.received)
    assert bench.received == [("proxy", submit)]


@on_bench
async def test_y4_a_client_learns_that_it_must_wait_before_any_reply(bench: Bench) -> None:
    handover = handover_of(bench.first, bench.first.successor(pairing=Pairing(awaits=bytes(32))), bench.signer)
    new = await dial(bench.config, "proxy", bench._stack)
    new.send(prove(bench.first, bench.signer, "proxy", new.binding), handover)
    await eventually(lambda: bench.epochs.handovers)
    reply = Reply(0, bytes(32), 0, (LOST,))
    bench.links.reply_with_sequence("proxy", reply, lambda _: 7)
    bench.flush()
    sent = [await new.receive(LinkProof | ToClient | Ordered) for _ in range(5)]
    assert [one for one in sent if not isinstance(one, LinkProof)] == [handover, Ordered(bytes(32), 7), reply]


@on_bench
async def test_a_client_gets_the_position_of_a_standby_when_it_connects_and_after_each_change(bench: Bench) -> None:
    first, second = (Confirmed(bytes(32), Copied(position)) for position in (1, 2))
    bench.links.confirm(first)
    end = await bench.join("proxy")
    assert await end.receive(ToClient) == first
    bench.links.confirm(second)
    bench.flush()
    assert await end.receive(ToClient) == second


@on_bench
async def test_a_proof_from_another_session_is_refused_and_does_not_harm_its_owner(bench: Bench) -> None:
    genuine = await bench.join("s1")
    for certificate in ("s1", "s3"):
        replayed = await bench.dial(certificate)
        replayed.send(prove(bench.first, bench.signer, "s1", genuine.binding), Fetch(1))
        await replayed.closed()
    genuine.send(Fetch(2))
    await eventually(lambda: bench.received)
    assert (bench.received, bench.links.is_paused("s1")) == ([(1, Fetch(2))], False)


@on_bench
async def test_a_new_link_of_a_key_replaces_the_former(bench: Bench) -> None:
    former = await bench.join("proxy")
    await eventually(lambda: bench.links.clients)
    await bench.join("proxy")
    assert await former.receive(ToClient) == NAME_TAKEN
    await former.closed()
    assert bench.links.clients == ["proxy"]


@on_bench
async def test_a_replaced_key_gets_only_the_handover_and_replaces_no_link(bench: Bench) -> None:
    stolen, handover = await bench.join("s3"), bench.replace_key(3)
    await eventually(lambda: bench.links.is_up(3))
    (await bench.join("s1")).send(handover)
    assert await stolen.receive() == handover
    assert not bench.links.is_up(3)
    genuine = await bench.join("s3", handover.state.membership)
    await eventually(lambda: bench.links.is_up(3))
    again = await bench.join("s3")
    assert await again.receive() == handover
    await stolen.closed()
    count = bench.links.counters.received_frame_count
    again.send(Fetch(1))
    genuine.send(Fetch(2))
    await eventually(lambda: bench.links.counters.received_frame_count == count + 2)
    bench.links.send("s3", Fetch(3))
    bench.flush()
    assert (bench.received, await genuine.receive()) == ([(3, Fetch(2))], Fetch(3))


@on_bench
async def test_a_key_of_the_next_epoch_counts_once_its_handover_has_come(bench: Bench) -> None:
    handover = bench.replace_key(3)
    end = await bench.join("s3", handover.state.membership)
    end.send(Fetch(1), handover, Fetch(2))
    assert (await end.receive()).epoch == 1
    await eventually(lambda: bench.received)
    assert bench.received == [(3, Fetch(2))]


@on_bench
async def test_each_violation_closes_the_link_and_doubles_the_pause(bench: Bench) -> None:
    handover = bench.replace_key(3)
    forged = replace(handover, certificate=replace(handover.certificate, signatures=()))
    for violation in (LENGTH.pack(1) + b"\xc1", frame_of(forged)):
        await eventually(lambda: not bench.links.is_paused("s1"))
        end = await bench.join("s1")
        end.writer.write(violation)
        await end.closed()
    assert (bench.logged("link_shut_out", "pause_s"), bench.epochs.handovers) == ([0.25, 0.5], [])
    for _ in range(7):
        bench.links._pauses["s1"] = (time.monotonic(), bench.links._pauses["s1"][1])
        await bench.join("s1")
        await eventually(lambda: bench.links.is_up(1))
        bench.links.shut_out("s1", "")
    await (await bench.join("s1")).closed()
    assert (bench.logged("link_shut_out", "pause_s")[-1], bench.links.is_up(1)) == (60, False)


@on_bench
async def test_a_paused_certificate_admits_only_the_owner_of_the_current_key(bench: Bench) -> None:
    handover = bench.replace_key(3)
    bench.epochs.accept(handover)
    bench.links.follow_epoch()
    thief, current = await bench.dial("s3"), handover.state.membership
    thief.send(Fetch(1))
    await thief.closed()
    (identity,) = bench.logged("link_shut_out", "name")
    bench.links._pauses[identity] = (time.monotonic() + TIMEOUT_S, TIMEOUT_S)
    genuine = await bench.dial("s3")
    assert (await genuine.receive()).fits(current)
    large = StateFetched(bytes(32), 0, data=bytes(1 << 20))
    genuine.send(prove(current, bench.signer, "s3", genuine.binding), large)
    await eventually(lambda: bench.received)
    events = list(bench.events)
    for first_bytes in (
        lambda binding: 2 * frame_of(prove(bench.first, bench.signer, "s3", binding)),
        lambda binding: frame_of(prove(current, Ed25519Signer(), "s3", binding)),
        lambda _: frame_of(prove(current, bench.signer, "s3", genuine.binding)),
        lambda _: frame_of(Fetch(1)),
        lambda _: LENGTH.pack(UNPROVEN_FRAME_BYTES_MAX),
    ):
        thief = await bench.dial("s3")
        thief.writer.write(first_bytes(thief.binding))
        await thief.closed()
    assert (bench.received, bench.events, bench.links.is_up(3)) == ([(3, large)], events, True)
    bench.links._pauses["s3"] = bench.links._pauses[identity]
    again = await bench.dial("s3")
    again.send(prove(current, bench.signer, "s3", again.binding))
    await again.closed()


@on_bench
async def test_a_link_without_a_fitting_proof_cannot_send_much_or_take_another_role(bench: Bench) -> None:
    silent, large, client = await bench.dial("s1"), await bench.dial("s2"), await bench.dial("proxy")
    silent.send(Fetch(1))
    large.writer.write(LENGTH.pack(UNPROVEN_FRAME_BYTES_MAX + 1))
    client.send(prove(bench.first, bench.signer, "s3", client.binding))
    await asyncio.gather(silent.closed(), large.closed(), client.closed())
    assert (len(bench.logged("link_shut_out", "name")), bench.received) == (3, [])


@on_bench
async def test_floods_wait_in_the_network_while_others_get_their_turns(bench: Bench) -> None:
    server, client, calm = await bench.join("s3"), await bench.join("other"), await bench.join("proxy")
    submit, bench.cost_s = Submit(Request("proxy", 0, 1, 0, ())), 0.001
    server.writer.write(frame_of(Fetch(1)) * 300_000)
    client.writer.write(frame_of(submit) * 150_000)
    await eventually(lambda: {sender for sender, _ in bench.received} == {3, "other"})
    bench.received.clear()
    calm.send(*[submit] * 10)
    await eventually(lambda: Counter(sender for sender, _ in bench.received)["proxy"] == 10)
    assert len(bench.received) < 500
    assert max(len(link.session.plain) for link in bench.links.connections) < READ_AHEAD_BYTES + 2 * READ_BUFFER_BYTES


@on_bench
async def test_replies_to_a_client_that_does_not_read_are_dropped(bench: Bench) -> None:
    await bench.join("proxy")
    await eventually(lambda: bench.links.clients)
    for index in range(40):
        bench.links.send("proxy", StateFetched(bytes(32), index, data=bytes(1 << 20)))
        bench.flush()
    assert bench.links.client_counters.dropped_frame_count > 0
    assert max(link.unsent_bytes for link in bench.links.connections) < CLIENT_QUEUE_BYTES_MAX + (2 << 20)


@on_bench
async def test_a_server_gets_no_reply_to_its_own_request(bench: Bench) -> None:
    end = await bench.join("s1")
    await eventually(lambda: bench.links.is_up(1))
    bench.links.reply("s1", Reply(0, bytes(32), 0, ()))
    bench.links.send("s1", Fetch(1))
    bench.flush()
    assert await end.receive() == Fetch(1)


@on_bench
async def test_a_server_that_has_moved_is_found_through_the_file(bench: Bench) -> None:
    config, address = bench.config, bench.config.server[0].private_address
    stale = [replace(config.server[0], private_address=f"127.0.0.1:{free_port()}"), *config.server[1:]]
    links = await bench.open(1, replace(config, server=stale))
    await eventually(lambda: links.is_up(0))
    assert bench.logged("peer_moved", "address") == [address]


@on_bench
async def test_a_server_or_client_of_an_old_release_is_refused_with_the_missing_step(bench: Bench) -> None:
    old = (("s1", []), ("s2", ["spare-pbft/2"]), ("proxy", ["spare-pbft/3", "spare-pbft/2"]))
    for name, offers in old:
        await (await dial(bench.config, name, bench._stack, offers=offers)).closed()
    await eventually(lambda: len(bench.logged("peer_refused", "detail")) == len(old))
    assert all(text.endswith("upgrade it to 0.5.0 first") for text in bench.logged("peer_refused", "detail"))


async def shut_certificate_out(bench: Bench, name: str) -> None:
    thief = await bench.dial(name)
    thief.send(Fetch(1))
    await thief.closed()
    (identity,) = bench.logged("link_shut_out", "name")
    bench.links._pauses[identity] = (math.inf, 60.0)  # The thief renews the pause for ever.


@on_bench
async def test_the_thief_of_a_certificate_cannot_lock_out_an_owner_that_has_missed_its_handover(bench: Bench) -> None:
    handover = bench.replace_key(3)
    (await bench.join("s1")).send(handover)
    await eventually(lambda: bench.epochs.membership.epoch)
    await shut_certificate_out(bench, "s3")
    owner = await bench.join("s3")
    assert await owner.receive() == handover
    owner.send(prove(handover.state.membership, bench.signer, "s3", owner.binding), Fetch(2))
    await eventually(lambda: bench.received)
    assert bench.received == [(3, Fetch(2))]


@on_bench
async def test_a_server_that_has_missed_a_handover_takes_it_under_a_certificate_that_is_shut_out(bench: Bench) -> None:
    handover = bench.replace_key(3)
    await shut_certificate_out(bench, "s3")
    owner = await bench.join("s3", handover.state.membership)
    owner.send(handover)
    await owner.closed()
    await bench.join("s3", handover.state.membership)
    await eventually(lambda: bench.links.is_up(3))
