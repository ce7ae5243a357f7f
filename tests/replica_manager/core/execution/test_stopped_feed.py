"""The feed of a passive replica that is stopped between its refreshes (M8)."""

from dataclasses import replace

import pytest

from exec_wrapper.protocol.wire import ApplyUpdates, Sync
from replica_manager.core.execution.errors import FeedMisuse
from replica_manager.core.execution.power import Power, PowerAction
from replica_manager.protocol.roles import Role
from tests.replica_manager.core.execution.feed_bench import SETTINGS, Bench

STOPPED = replace(SETTINGS, is_passive_stopped=True, refresh_updates_max=100, batch_bytes_max=3_000)


def stopped(first_refresh: int = 100) -> Bench:
    bench = Bench(Role.PASSIVE, STOPPED, first_refresh)
    assert bench.feed.plan_power(bench.buffer) is None
    assert bench.pump() == [Sync()]
    bench.feed.on_synced(1)
    assert bench.feed.plan_power(bench.buffer) is PowerAction.SUSPEND
    bench.feed.power = Power.SUSPENDED
    return bench


def test_one_boot_applies_all_batches_and_ends_with_a_sync() -> None:
    bench = stopped()
    bench.settle(*[bytes(2_000)] * 5)
    assert bench.feed.plan_power(bench.buffer) is PowerAction.RESUME
    bench.feed.on_booted(1, 0)
    bench.feed.power = Power.RUNNING
    for sequence in range(1, 6):
        assert bench.pump() == [ApplyUpdates(sequence - 1, sequence, ((sequence, bytes(2_000)),))]
        bench.feed.on_applied(sequence)
        assert bench.feed.plan_power(bench.buffer) is None
    assert bench.pump() == [Sync()]
    bench.feed.on_synced(6)
    assert bench.feed.plan_power(bench.buffer) is PowerAction.SUSPEND
    for cursor in (5, 7):
        with pytest.raises(FeedMisuse, match="had synced 6"):
            bench.feed.on_booted(cursor, 0)


@pytest.mark.parametrize("updates", [[b"u"] * 50, [bytes(5_000)], [b""] * 501], ids=["count", "bytes", "positions"])
def test_the_servers_take_turns_at_every_limit(updates: list[bytes]) -> None:
    first, second = stopped(50), stopped(100)
    first.settle(*updates)
    second.settle(*updates)
    assert [one.feed.plan_power(one.buffer) for one in (first, second)] == [PowerAction.RESUME, None]
