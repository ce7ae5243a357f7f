"""The journal under best-effort determinism: its entries hold what is settled, and it keeps what is not."""

from hashlib import sha256

import msgspec
import pytest

from agreement.errors import StorageError
from agreement.storage import Put
from replica_manager.byzantine.best_effort import Input
from replica_manager.byzantine.replies import LOST, MARK_BYTES, result_of
from replica_manager.byzantine.settlement import EMPTY, Snapshot
from replica_manager.protocol.requests import Outcome
from tests.replica_manager.byzantine.settling import MALFORMED, SettlingBench
from tests.replica_manager.byzantine.workbench import START_MS, manifest_of


def results_in(entry):
    results = [result_of(entry.marks, index) for index in range(len(entry.marks) // MARK_BYTES)]
    return [(one.outcome, one.digest) for one in results]


def unsettled(bench):
    return [operation.sequence for operation in bench.journal.backlog.unsettled]


def test_an_entry_covers_the_operations_that_its_slot_has_settled():
    bench = SettlingBench()
    bench.admit(b"a", MALFORMED, b"b", b"c")
    assert (bench.journal.end.sequence, bench.journal[1].updates, bench.journal[1].marks) == (0, [], b"")
    entry, reply = bench.settle(1, "xr", "_r"), sha256(b"r").digest()
    assert (entry.first, entry.sequence, entry.updates) == (1, 3, [(1, b"x")])
    assert results_in(entry) == [(Outcome.ANSWERED, reply), (Outcome.MALFORMED, EMPTY), (Outcome.ANSWERED, reply)]
    assert list(entry.used_bytes) == [entry.delivery.accepted[0].summary.digest]


def test_each_operation_is_executed_with_its_own_time_and_seed():
    bench = SettlingBench()
    bench.admit(b"a", b"b")
    seed, time_us = bench.journal[1].delivery.head.seed, 1000 * START_MS
    assert bench.journal.inputs == {1: Input(time_us, seed(1), b"a"), 2: Input(time_us + 1, seed(2), b"b")}


def test_a_request_is_awaited_until_execution_has_taken_its_results():
    bench = SettlingBench()
    first, second = bench.admit(b"a"), bench.admit(b"b")
    bench.settle(1, "xr")
    assert bench.journal.awaited == {first.digest, second.digest}
    bench.journal.effects.clear()
    assert bench.journal.awaited == {second.digest}


def test_the_unsettled_operations_outlast_the_log_and_a_restart_but_their_payloads_do_not():
    bench = SettlingBench()
    bench.admit(b"a", b"b", MALFORMED)
    bench.settle(1, "xr")
    bench.pad(4)
    bench.admit(b"c")
    bench.pad(8)
    for slot, inputs in ((4, {4}), (8, set())):
        bench.cut(slot)
        bench.start()
        assert (bench.journal.base[:2], unsettled(bench), set(bench.journal.inputs)) == ((slot, 1), [2, 4], inputs)
    assert results_in(bench.settle(2, "-")) == [(Outcome.VOID, EMPTY), (LOST.outcome, LOST.digest)]


def test_the_log_can_be_cut_at_one_checkpoint_after_the_other():
    bench = SettlingBench()
    bench.fill(8)
    bench.cut(4)
    bench.cut(8)
    assert bench.journal.base.slot == 8
    bench.journal.drop_through(8)
    assert bench.persist() == []
    bench.start()
    assert unsettled(bench) == list(range(1, 9))


def test_a_damaged_record_of_the_unsettled_operations_stops_the_start():
    with pytest.raises(StorageError, match="unsettled operations cannot be decoded"):
        SettlingBench(stored=(Put(b"core/s", b"\xc1"),))


@pytest.fixture
def skipped():
    """A server that has skipped to slot 4, and has then delivered operations 3 and 4 and the settlement of 2 and 3."""
    bench, peer = SettlingBench(), SettlingBench()
    for one in (bench, peer):
        one.admit(b"a", b"b")
    peer.settle(1, "xr")
    peer.pad(4)
    bench.skip_to(peer)
    bench.manifests = {}
    for step in (lambda one: one.admit(b"c", b"d"), lambda one: one.settle(2, "yr", "zr"), lambda _: None):
        bench.manifests[peer.journal.end.slot] = manifest_of(peer.journal.end.slot, b"", extra=peer.journal.extra)
        step(bench)
        step(peer)
    return bench


@pytest.mark.parametrize("is_restarted", [False, True])
def test_after_skipped_slots_nothing_is_known_to_be_settled(skipped, is_restarted):
    if is_restarted:
        skipped.start()
    journal = skipped.journal
    assert (journal.backlog, journal.extra, journal.awaited, journal.inputs) == (None, None, set(), {})
    assert (journal.end.slot, list(journal.effects), journal[6].used_bytes) == (6, [], None)
    assert journal.base.sequence > 2**60, "no domain may count as having the state"


@pytest.mark.parametrize("is_restarted", [False, True])
@pytest.mark.parametrize(("slot", "settled", "inputs"), [(4, 1, {3, 4}), (5, 1, {3, 4}), (6, 3, {4})])
def test_a_manifest_lets_the_journal_continue_after_its_slot(skipped, slot, settled, inputs, is_restarted):
    skipped.journal.resume(skipped.manifests[slot])
    skipped.persist()
    if is_restarted:
        skipped.start()
    journal = skipped.journal
    assert (journal.base[:2], journal.end[:2], unsettled(skipped)) == ((slot, settled), (6, 3), [4])
    assert (journal.extra, set(journal.inputs)) == (skipped.manifests[6].extra, inputs)
    assert [journal[one].updates for one in range(6, slot, -1)][:1] == [[(2, b"y"), (3, b"z")]] * (slot < 6)


def test_a_journal_that_knows_its_unsettled_operations_ignores_those_of_a_manifest():
    bench = SettlingBench()
    bench.admit(b"a")
    bench.journal.resume(manifest_of(1, b"", extra=msgspec.msgpack.encode(Snapshot(1, 1))))
    assert (unsettled(bench), bench.persist()) == ([1], [])
