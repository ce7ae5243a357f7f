"""The delivered slots: their numbers and times, their size, and what remains of them on disk (P2, X7)."""

import dataclasses
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from agreement.errors import StorageError
from agreement.pbft import records
from agreement.pbft.history import History
from agreement.pbft.membership import OPERATOR, Client
from agreement.pbft.messages import AgreementState, Batch, Command, Reconfigure, Request
from agreement.pbft.output import Outbox
from agreement.pbft.state import Delivery, Ledger
from tests.agreement.pbft.fake_signer import key_of, membership_of
from tests.agreement.pbft.solo import DIGEST, SETTINGS, Solo

FIRST = membership_of()


def deliver(ledger: Ledger, time_us: int, *requests: Request) -> Delivery:
    batch = Batch(time_us, b"", (), requests)
    return ledger.deliver(batch.head, batch, None)


def request(number: int, operation_count: int = 1, client: str = "alice", command: Any = None) -> Request:
    return Request(client, 0, number, 0, (b"",) * operation_count, command)


def stored(solo: Solo) -> records.Stored:
    return records.read(solo.storage.scan(records.PREFIX, records.PREFIX_END))


def stored_states(solo: Solo) -> list[int]:
    states = records.delete(records.STATE)
    return [msgspec.msgpack.decode(value, type=AgreementState).slot for _, value in solo.storage.scan(*states)]


# -- the ledger ----------------------------------------------------------------------------------------------------


def test_only_operations_use_up_numbers_and_microseconds_even_if_the_clock_goes_back() -> None:
    ledger = Ledger(AgreementState(FIRST))
    slots = [
        (50, request(1, 2, OPERATOR, Command(b""))),
        (70, request(1, 0)),
        (100, request(2, 3)),
        (90, request(3, 1)),
        (200, request(4, 1)),
    ]
    accepted = [deliver(ledger, *slot).accepted[0] for slot in slots]
    assert [(one.sequence, one.time_us) for one in accepted] == [(1, 50), (1, 70), (1, 100), (4, 103), (5, 200)]
    assert (ledger.snapshot().start_us, ledger.snapshot().sequence) == (100, 5)


def test_a_ledger_continues_from_its_snapshot_as_if_it_had_never_stopped() -> None:
    ledger = Ledger(AgreementState(FIRST))
    deliver(ledger, 100, request(5), request(1, 0, OPERATOR, Reconfigure(FIRST.successor())))
    copy = Ledger(ledger.snapshot())
    assert [deliver(one, 0, request(5), request(1, client="bob")).sequence for one in (ledger, copy)] == [2, 2]
    assert copy.snapshot() == ledger.snapshot()


def test_the_state_depends_on_every_earlier_batch() -> None:
    ledgers = [Ledger(AgreementState(FIRST)) for _ in range(2)]
    for time_us, ledger in enumerate(ledgers):
        deliver(ledger, time_us)
        deliver(ledger, 9)
    assert ledgers[0].snapshot() != ledgers[1].snapshot()


def test_checkpoints_fall_on_the_end_of_an_epoch_and_are_counted_from_there() -> None:
    ledger, order = Ledger(AgreementState(FIRST)), request(1, 0, OPERATOR, Reconfigure(FIRST.successor()))
    deliveries = [deliver(ledger, 0, *[order] * (slot == 5)) for slot in range(1, 14)]
    assert [one.slot for one in deliveries if one.is_checkpoint] == [4, 5, 9, 13]


def test_a_reconfiguration_forgets_only_the_sessions_whose_key_it_replaces() -> None:
    ledger, successor = Ledger(AgreementState(FIRST)), FIRST.successor(clients=(Client("alice", key_of("alice", 1)),))
    deliver(ledger, 0, request(5), request(5, 0, OPERATOR, Reconfigure(successor)))
    assert [ledger.is_new(request(5, client=client)) for client in ("alice", OPERATOR)] == [True, False]


# -- the log -------------------------------------------------------------------------------------------------------


def test_everything_that_a_slot_holds_counts_towards_the_size_of_the_log() -> None:
    def size(*requests: Request, body: bytes | None = None) -> int:
        solo = Solo()
        if body is None:
            solo.learn(solo.batch(*requests))
        else:
            solo.replica.adopt(1, solo.batch(*requests).head, body)
        return solo.context.history.bytes_after(0)

    assert 0 < size() < size(request(1, 0)) < size(request(1, 1)) < size(request(1, 2))
    assert size(replace(request(1), operations=(bytes(100),))) == size(request(1)) + 100
    assert size(request(1, 0, OPERATOR, Command(bytes(4096)))) >= size(request(1, 0)) + 4096
    assert [size(body=body) - size() for body in (b"", bytes(100))] == [0, 100]


def test_the_size_after_a_slot_counts_only_the_slots_that_the_log_holds() -> None:
    solo = Solo()
    solo.learn(count=6)
    history, one = solo.context.history, solo.context.history.bytes_after(5)
    history.cut(4, 0, 0)
    assert [history.bytes_after(slot) for slot in (0, 4, 5, 6, 9)] == [2 * one, 2 * one, one, 0, 0]


@pytest.mark.parametrize(
    ("slot_max", "slots_of_bytes", "kept_slots", "base"),
    [
        (8, 0, 0, 8),
        (7, 0, 0, 4),
        (3, 0, 0, 0),
        (8, 2, 99, 8),
        (8, 3, 99, 4),
        (8, 99, 2, 8),
        (8, 99, 3, 4),
        (8, 99, 99, 0),
    ],
)
def test_a_cut_goes_to_the_last_allowed_checkpoint_that_leaves_enough_bytes_or_enough_slots(
    slot_max: int, slots_of_bytes: int, kept_slots: int, base: int
) -> None:
    solo = Solo()
    solo.learn(count=10)
    history = solo.context.history
    history.cut(slot_max, slots_of_bytes * history.bytes_after(9), kept_slots)
    solo.flush()
    kept, checkpoints = list(range(base + 1, 11)), list(range(base, 10, 4))
    assert [slot for slot in range(11) if history.decided(slot)] == kept
    assert (list(stored(solo).logged), list(stored(solo).batches)) == (kept, kept)
    assert (history.base.slot, list(history.states), stored_states(solo)) == (base, checkpoints, checkpoints)


def test_a_cut_at_the_end_of_an_epoch_deletes_the_checkpoint_just_before_it() -> None:
    solo = Solo()
    solo.learn(*[solo.batch()] * 4, solo.batch(solo.order(Reconfigure(FIRST.successor()))))
    solo.context.history.cut(5, 0, 0)
    solo.flush()
    assert stored_states(solo) == [5]


def test_the_log_is_never_cut_beyond_the_stable_checkpoint() -> None:
    solo = Solo(settings=dataclasses.replace(SETTINGS, history_slots=0))
    solo.learn(count=10)
    solo.stabilize(4)
    solo.replica.compact(10)
    assert solo.context.history.base.slot == 4


def test_a_jump_replaces_the_stored_slots_with_the_new_state() -> None:
    solo = Solo()
    solo.learn(count=5)
    solo.context.history.skip_to(state := AgreementState(FIRST, slot=8))
    solo.flush()
    assert (stored(solo).base, stored(solo).logged, stored(solo).batches) == (state, {}, {})


@pytest.mark.parametrize("way", ["append", "jump"])
def test_a_slot_counts_as_logged_only_once_it_is_synced(way: str) -> None:
    history = History(AgreementState(FIRST, slot=4), outbox := Outbox())
    if way == "jump":
        history.skip_to(AgreementState(FIRST, slot=5))
    else:
        history.append(Solo().decided(5), is_batch_stored=False)
    token = outbox.take().token
    assert (history.logged_slot, token is not None) == (4, True)
    outbox.on_persisted(token or 0)
    assert history.logged_slot == 5


def test_a_stored_batch_that_does_not_match_its_digest_is_refused() -> None:
    with pytest.raises(StorageError, match="a batch of slot 7"):
        records.read([records.put(records.BATCH, 7, Batch(0, b"", (), ()), DIGEST)])


def test_deleting_a_table_covers_all_its_numbers_and_no_other_table() -> None:
    deleted, value = records.delete(records.BATCH), Batch(0, b"", (), ())
    keys = [
        records.put(table, number, value, DIGEST).key
        for table in (records.ACCEPTANCE, records.BATCH, records.PREPARED)
        for number in (0, 2**62)
    ]
    assert [deleted.first <= key < deleted.end for key in keys] == [False, False, True, True, False, False]


# -- waiting for the disk ------------------------------------------------------------------------------------------


def test_actions_run_in_order_and_each_waits_only_for_the_writes_before_it() -> None:
    outbox, done, tokens = Outbox(), list[str](), []
    outbox.when_durable(lambda: done.append("at once"))
    for name in ("first", "second"):
        outbox.write(records.delete(records.BATCH))
        outbox.when_durable(lambda name=name: done.append(name))  # type: ignore[misc]
        tokens.append(outbox.take().token or 0)
    outbox.when_durable(lambda: done.append("third"))
    assert (done, outbox.take().token) == (["at once"], None)
    outbox.on_persisted(tokens[0])
    assert done == ["at once", "first"]
    outbox.on_persisted(tokens[1])
    outbox.on_persisted(tokens[0])
    outbox.when_durable(lambda: done.append("last"))
    assert done == ["at once", "first", "second", "third", "last"]
