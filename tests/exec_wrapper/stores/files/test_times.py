"""A request does not begin among the times that earlier ones may have used."""

from random import Random
from types import SimpleNamespace

import pytest

from exec_wrapper.stores.files.edits import FILE, Entry
from exec_wrapper.stores.files.times import RESERVED_US, LatestStamps, agreed_time_ns, first_free_time_us

NOW_US = 1_700_000_000_000_007


@pytest.mark.parametrize(
    ("stamps_us", "delay_us"),
    [
        ([], 0),
        ([-RESERVED_US], 0),
        ([-1], RESERVED_US - 1),
        ([-1] * 1000, 1000 * RESERVED_US - 1),
        ([90_000, 180_000], 180_000 + RESERVED_US),
        ([5_000_000], 0),
    ],
)
def test_each_file_reserves_some_time(stamps_us: list[int], delay_us: int) -> None:
    assert first_free_time_us(NOW_US, [NOW_US + stamp for stamp in stamps_us]) == NOW_US + delay_us


def test_the_index_of_an_old_replica_equals_that_of_a_new_one() -> None:
    draw, entries, now_us = Random(0), {}, NOW_US
    index = LatestStamps(entries)
    for _ in range(2000):
        now_us += draw.randint(-40_000, 50_000)  # A rewind sets the time back.
        entries.pop(b"%d" % draw.randrange(30), None)
        entries[path := b"%d" % draw.randrange(30)] = Entry(
            FILE, mtime_ns=(now_us + draw.randint(-(10**6), 10**6)) * 1000
        )
        index.note(path)
        assert sorted(index.around(now_us)) == sorted(LatestStamps(entries).around(now_us))


def test_a_time_of_the_kernel_is_no_stamp_even_in_whole_microseconds() -> None:
    assert agreed_time_ns(SimpleNamespace(st_mtime_ns=7_000_001_000, st_ctime_ns=7_000_001_000)) == 7 * 10**9
    assert agreed_time_ns(SimpleNamespace(st_mtime_ns=7_000_001_000, st_ctime_ns=9 * 10**9)) == 7_000_001_000
