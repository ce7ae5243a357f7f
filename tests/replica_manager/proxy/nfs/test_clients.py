"""Each change runs once, and its client gets its own reply, although transaction ids collide and connections break."""

import asyncio
import itertools
import random
import time
from collections import Counter

import pytest

from exec_wrapper.nfs import recent_replies
from exec_wrapper.protocol.buckets import LABEL_BYTES
from exec_wrapper.protocol.nfs.constants import Procedure, Status
from exec_wrapper.protocol.nfs.handles import ROOT_HANDLE as TOP
from exec_wrapper.protocol.nfs.rpc import AcceptStatus, encode_reply
from replica_manager.protocol.control_errors import ProcessError
from replica_manager.protocol.requests import Outcome
from replica_manager.proxy.nfs.clients import CHANGES_MAX, Clients
from replica_manager.proxy.nfs.memory import MemoryFile
from tests.exec_wrapper.nfs.calls import ADDRESS, changes, results_of, wide
from tests.replica_manager.proxy.nfs.sites import REMOTE, Program, Proxy
from tests.tiers import long

LOCK, UNLOCK = (Procedure.MKDIR, TOP, b"lock", changes()), (Procedure.RMDIR, TOP, b"lock")
REFUSAL = encode_reply(0, status=AcceptStatus.SYSTEM_ERR)[4:]
STYLES = ["one connection", "one counter", "two counters", "one id", "linux"]


@pytest.fixture(autouse=True)
def _refuse_at_once(monkeypatch):
    monkeypatch.setattr("replica_manager.proxy.nfs.relay.REFUSAL_PAUSE_S", 0)


def linux_ids(first):
    """Linux counts in its processor's byte order."""
    return (int.from_bytes((one % 2**32).to_bytes(4, "little")) for one in itertools.count(first))


async def started(style, rng, *machine):
    """All styles but the first mount on a separate connection, and all but the last always use the same ids."""
    xids = {"two counters": itertools.count(500_000), "one id": itertools.repeat(10**9)}
    program = Program(*machine, xids=linux_ids(rng.getrandbits(32)) if style == "linux" else xids.get(style))
    await program.mount(xid={"two counters": 900_000, "linux": rng.getrandbits(32)}.get(style))
    if style != "one connection":
        program.disconnect()
    await program.call(Procedure.FSINFO, TOP)
    program.style, program.machine, program.lost, program.has_twin = style, machine, None, False
    return program


class History:
    """Clients take and release one lock. Twins are clients of one machine that use the same ids, at any time."""

    def __init__(self, nfs, seed):
        self.nfs, self.rng, self.programs, self.is_locked, self.counts = nfs, random.Random(seed), [], False, Counter()
        local, self.fronts = [Proxy(nfs, b"a"), Proxy(nfs, b"b")], [Proxy(nfs, b"c"), Proxy(nfs, b"d")]
        places = [(local[0], ADDRESS), (local[1], ADDRESS), (self.fronts[0], REMOTE), (self.fronts[0], bytes(4))]
        machines = [*((*place, b"host") for place in places), (local[0], ADDRESS, b"container")]
        self.machines, self.styles = self.rng.sample(machines, self.rng.randint(1, 4)), self.rng.sample(STYLES, 2)
        self.programs_max, self.started = self.rng.randint(1, 4), []

    async def run(self):
        for _ in range(80):
            if len(self.programs) < self.programs_max:
                await self.start()
            step = self.rng.choices([self.change, self.end, self.disturb], [8, 1, 1])[0]
            await step(self.rng.choice(self.programs))
            assert bool(self.nfs.rows(b"n")) == self.is_locked
        return self.counts

    async def start(self):
        style, machine = self.rng.choice(self.styles), self.rng.choice(self.machines)
        twins = [one for one in self.started if one.machine == machine and "linux" not in (one.style, style)]
        self.programs.append(new := await started(style, self.rng, *machine))
        self.started.append(new)
        for one in twins:
            one.has_twin = new.has_twin = True

    async def end(self, program):
        program.disconnect()
        self.programs.remove(program)

    async def disturb(self, program):
        if program.style == "linux" and program.proxy in self.fronts and self.rng.random() < 0.5:
            program.disconnect(is_noticed=False)
            program.proxy = self.fronts[program.proxy is self.fronts[0]]
            return
        program.proxy.restart()
        for one in [one for one in self.programs if one.proxy is program.proxy]:
            one.disconnect(is_noticed=False)
            if one.style == "one id":  # Such a client cannot repeat a call.
                await self.end(one)

    async def change(self, program):
        call = self.rng.choice([LOCK, UNLOCK])
        record, first = program.lost or (program.record(*call), None)
        is_reconnecting = program.caller is None
        reply, program.lost = await program.send(record), None
        if reply[4:] == REFUSAL:
            assert program.has_twin
            assert is_reconnecting
            assert "may have been executed" in program.proxy.lines[-1]
            self.counts["refused"] += 1
            await self.end(program)
            return
        if first is None:
            failure = Status.EXIST if call is LOCK else Status.NOENT
            assert results_of(call[0], reply)[0] == (failure if self.is_locked == (call is LOCK) else Status.OK)
            self.is_locked = call is LOCK
        assert first in (None, reply)
        self.counts["repeated" if first else "new"] += 1
        if program.style != "one id" and self.rng.random() < 0.25:
            program.lost = record, reply
            if program.style == "linux" and self.rng.random() < 0.3:  # A further mount shares the connection.
                await Program(program.proxy, *program.machine[1:]).mount(xid=self.rng.getrandbits(32))
            if self.rng.random() < 0.8:
                is_local = program.style != "linux" and program.address == ADDRESS
                program.disconnect(is_noticed=is_local or self.rng.random() < 0.5)


@pytest.mark.parametrize("seed", [*range(8), *map(long, range(8, 400))])
def test_every_change_runs_once_and_gets_its_own_reply(nfs, seed):
    async def scenario():
        assert (await History(nfs, seed).run())["new"] > 20

    asyncio.run(scenario())


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "fault"),
    [
        ("_address", lambda _, connection, call: connection.address),
        ("_is_start", lambda *_: False),
        ("_is_start", lambda *_: True),
        ("_save_runs", lambda *_: None),
    ],
)
def test_the_checker_finds_a_planted_fault(start, monkeypatch, name, fault):
    async def scenario():
        for seed in range(100):
            await History(start(), seed).run()

    monkeypatch.setattr(Clients, name, fault)
    with pytest.raises(AssertionError):
        asyncio.run(scenario())


@pytest.mark.parametrize("style", STYLES)
@pytest.mark.parametrize("address", [ADDRESS, REMOTE])
def test_one_of_several_simultaneous_clients_gets_the_lock_although_outcomes_are_lost(nfs, style, address):
    async def scenario():
        proxy, rng = Proxy(nfs), random.Random(1)
        programs = [await started(style, rng, proxy, address, name) for name in (b"a", b"a", b"a", b"b")]
        proxy.outcome = itertools.cycle([Outcome.UNDECIDED, Outcome.ANSWERED]).__next__
        return sorted(status for status, _ in await asyncio.gather(*(one.call(*LOCK) for one in programs)))

    assert asyncio.run(scenario()) == [Status.OK, *[Status.EXIST] * 3]


@pytest.mark.parametrize("address", [ADDRESS, REMOTE])
@pytest.mark.parametrize("ids", [itertools.count, linux_ids])
def test_changes_that_a_proxy_of_release_0_4_0_has_passed_on_are_not_executed_again(nfs, address, ids):
    async def scenario():
        program = Program(proxy := Proxy(nfs), address, xids=ids(7_654_321))
        records = [program.record(Procedure.MKDIR, TOP, name, changes()) for name in (b"a", b"b")]
        replies = [nfs.send(record, address) for record in records]
        for _ in range(2):
            assert [await program.send(record) for record in records] == replies
            assert "may run twice" in proxy.lines.pop()
            await started("linux", random.Random(1), proxy, address)
            proxy.restart()
            program.disconnect()

    asyncio.run(scenario())


def test_a_client_gets_its_lost_reply_after_a_twin_has_started_and_made_the_same_call(nfs):
    async def scenario():
        proxy, rng = Proxy(nfs), random.Random(1)
        first = await started("one connection", rng, proxy)
        reply = await first.send(record := first.record(*LOCK))
        first.disconnect()
        assert (await (await started("one connection", rng, proxy)).call(*LOCK))[0] == Status.EXIST
        assert await first.send(record) == reply

    asyncio.run(scenario())


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("is_noticed", [False, True])
@pytest.mark.parametrize("count", [1, 3])
def test_all_repeated_changes_are_refused_if_they_may_be_those_of_an_earlier_run(nfs, restarts, is_noticed, count):
    async def scenario():
        proxy = Proxy(nfs)
        for is_last in (False, True):
            program = await started("one connection", random.Random(1), proxy, REMOTE)
            records = [program.record(Procedure.MKDIR, TOP, b"%d" % name, changes()) for name in range(count)]
            await asyncio.gather(*map(program.send, records))
            program.disconnect(is_noticed or not is_last)
        if restarts:
            proxy.restart()
        assert {reply[4:] for reply in await asyncio.gather(*map(program.send, records))} == {REFUSAL}
        if count == 1:
            assert (await program.call(*LOCK))[0] == Status.OK

    asyncio.run(scenario())


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("style", STYLES[:3])
def test_a_repetition_is_answered_if_the_earlier_runs_have_ended_at_other_ids(nfs, restarts, style):
    async def scenario():
        proxy = Proxy(nfs)
        for _ in range(3):
            program = await started(style, random.Random(1), proxy)
            reply = await program.send(record := program.record(*LOCK))
            program.disconnect(is_noticed=not restarts)
            if restarts:
                proxy.restart()
            assert await program.send(record) == reply
            assert (await program.call(*UNLOCK))[0] == Status.OK
            program.disconnect()

    asyncio.run(scenario())


def test_a_repetition_is_not_taken_for_the_first_call_of_a_twin_that_has_just_mounted(nfs):
    async def scenario():
        first = await started("one counter", random.Random(1), proxy := Proxy(nfs))
        await first.send(record := first.record(*LOCK))
        first.disconnect()
        await Program(proxy).mount()
        assert (await first.send(record))[4:] == REFUSAL

    asyncio.run(scenario())


def test_linux_reconnects_without_a_warning(nfs):
    async def scenario():
        program = await started("linux", random.Random(1), Proxy(nfs))
        for call in (LOCK, UNLOCK):
            await program.call(*call)
            program.disconnect()
        assert program.proxy.lines == []

    asyncio.run(scenario())


def test_the_proxy_knows_a_late_repetition_that_the_cell_has_forgotten(nfs, monkeypatch):
    async def scenario():
        program = await started("linux", random.Random(1), Proxy(nfs))
        reply = await program.send(record := program.record(*LOCK))
        program.disconnect()
        for _ in range(5):
            nfs.status(*UNLOCK)
        assert (await program.send(record), nfs.rows(b"n")) == (reply, {})

    for limit in ("REPLIES_MIN", "REPLIES_MAX"):
        monkeypatch.setattr(recent_replies, limit, 2)
    asyncio.run(scenario())


@pytest.mark.parametrize("reconnects", [False, True])
@pytest.mark.parametrize("has_run", [False, True])
@pytest.mark.parametrize(("revision", "further_count"), [(1, 1), (2, 1), (2, 5)])
def test_a_change_runs_once_after_an_outage_and_fails_only_if_other_proxies_have_displaced_it(
    start, monkeypatch, reconnects, has_run, revision, further_count
):
    async def scenario():
        program = await started("linux", random.Random(1), proxy := Proxy(nfs))
        for call in (LOCK, UNLOCK) * 3:  # The floor is above 0.
            await program.call(*call)

        def lose_outcome(sink, submission):
            del proxy.submit
            if has_run:
                nfs._execute(submission.payload[:-LABEL_BYTES])
            nfs.start_us += 200 * 10**6
            for _ in range(further_count):
                nfs.send(nfs.record(*UNLOCK), stamp_us=nfs.start_us)
            if reconnects:
                program.disconnect()
            sink.replied(*submission[:2], Outcome.UNDECIDED, b"")

        proxy.submit, record = lose_outcome, program.record(*LOCK)
        reply = await program.send(record) or await program.send(record)
        if further_count > 1:
            assert (reply[4:], nfs.rows(b"n")) == (REFUSAL, {})
        else:
            assert (results_of(LOCK[0], reply)[0], bool(nfs.rows(b"n"))) == (Status.OK, not has_run)
        assert any("revision = 2" in line for line in proxy.lines) == (revision == 1)

    nfs = start(revision=revision)
    monkeypatch.setattr(time, "time_ns", lambda: nfs.start_us * 1000)
    for limit in ("REPLIES_MIN", "REPLIES_MAX"):
        monkeypatch.setattr(recent_replies, limit, 2)
    asyncio.run(scenario())


def test_further_changes_of_a_client_do_not_displace_one_without_an_outcome(nfs, monkeypatch):
    async def scenario():
        program = await started("linux", random.Random(1), proxy := Proxy(nfs))
        await program.call(*UNLOCK)
        proxy.outcome = lambda: program.disconnect() or Outcome.UNDECIDED
        assert await program.send(record := program.record(*LOCK)) is None
        proxy.outcome = lambda: Outcome.ANSWERED
        for _ in range(CHANGES_MAX + 1):
            await program.call(*UNLOCK)
        assert ((await program.send(record))[4:], nfs.rows(b"n")) == (REFUSAL, {})

    for limit in ("REPLIES_MIN", "REPLIES_MAX"):
        monkeypatch.setattr(recent_replies, limit, 2)
    asyncio.run(scenario())


@pytest.mark.parametrize(
    "name", ["SETATTR", "WRITE", "CREATE", "MKDIR", "SYMLINK", "MKNOD", "REMOVE", "RMDIR", "RENAME", "LINK"]
)
@pytest.mark.parametrize("has_fixed_ids", [False, True])
def test_another_front_gives_a_stored_reply_only_to_a_client_with_random_ids(nfs, name, has_fixed_ids):
    async def scenario():
        program = Program(Proxy(nfs), REMOTE, xids=None if has_fixed_ids else linux_ids(7_654_321))
        file = (await program.call(Procedure.CREATE, TOP, b"file", 0, changes(0o644)))[1][0]
        await program.call(*LOCK)
        arguments = {
            "SETATTR": (file, changes(0o600), 0),
            "WRITE": (file, wide(0), 1, 0, b"x"),
            "CREATE": (TOP, b"new", 1, changes()),
            "MKDIR": (TOP, b"new", changes()),
            "SYMLINK": (TOP, b"new", changes(), b"target"),
            "MKNOD": (TOP, b"new", 7, changes()),
            "REMOVE": (TOP, b"file"),
            "RMDIR": (TOP, b"lock"),
            "RENAME": (TOP, b"file", TOP, b"new"),
            "LINK": (file, TOP, b"new"),
        }[name]
        program.proxy.outcome = itertools.cycle([Outcome.UNDECIDED, Outcome.ANSWERED]).__next__
        reply = await program.send(record := program.record(Procedure[name], *arguments))
        assert results_of(Procedure[name], reply)[0] == Status.OK
        assert (await Program(Proxy(nfs), REMOTE).send(record))[4:] == (REFUSAL if has_fixed_ids else reply[4:])

    asyncio.run(scenario())


@pytest.mark.parametrize("count", [1, 70])
def test_a_second_run_that_does_not_mount_gets_no_reply_of_the_first(nfs, count):
    async def scenario():
        program = await started("one connection", random.Random(1), Proxy(nfs))
        records = [program.record(*call) for call in (LOCK, UNLOCK) * count]
        for is_second in (False, True):
            assert {(await program.send(record))[4:] == REFUSAL for record in records} == {is_second}
            program.disconnect()

    asyncio.run(scenario())


@pytest.mark.parametrize("evidence", ["mount", "time", "earlier connection"])
def test_a_client_that_does_not_count_its_ids_is_not_granted_a_lock_twice(nfs, evidence):
    async def scenario():
        program = Program(Proxy(nfs), xids=itertools.repeat(int(time.time()) if evidence == "time" else 10**9))
        if evidence == "mount":
            await program.mount()
        assert (await program.call(*LOCK))[0] == Status.OK
        if evidence == "earlier connection":
            await program.call(Procedure.FSINFO, TOP)
            program.disconnect()
        assert (await program.send(program.record(*LOCK)))[4:] == REFUSAL

    asyncio.run(scenario())


@pytest.mark.parametrize("further_count", [1, 2])
def test_a_late_change_with_a_lost_outcome_fails_only_if_the_cell_has_forgotten_it(nfs, monkeypatch, further_count):
    async def scenario():
        proxy, rng = Proxy(nfs), random.Random(1)
        program, other = await started("linux", rng, proxy), await started("linux", rng, proxy)
        proxy.outcome = lambda: program.disconnect() or Outcome.UNDECIDED
        assert await program.send(record := program.record(*LOCK)) is None
        proxy.outcome = lambda: Outcome.ANSWERED
        for _ in range(further_count):
            await other.call(*UNLOCK)
        assert ((await program.send(record))[4:] == REFUSAL, nfs.rows(b"n")) == (further_count == 2, {})

    for module in ("exec_wrapper.nfs.recent_replies", "replica_manager.proxy.nfs.relay"):
        monkeypatch.setattr(f"{module}.REPLIES_MIN", 2)
        monkeypatch.setattr(f"{module}.KEPT_US", 0)
    asyncio.run(scenario())


def test_proxies_that_share_a_state_directory_keep_their_identities_in_any_order_of_starts(tmp_path):
    def identities(*ports):
        files = {port: MemoryFile(tmp_path / "state/nfs", port, lambda _, line: lines.append(line)) for port in ports}
        for file in files.values():
            file.close()
        return {port: file.identity for port, file in files.items()}

    lines = []
    first = identities(1, 2)
    assert (identities(2, 1), len(set(first.values())), lines) == (first, 2, [])
    (tmp_path / "state/nfs.json").write_text("{")
    with pytest.raises(ProcessError, match=r"cannot be kept in .*nfs\.json"):
        identities(1)
