"""The nanoseconds of a kept server's clock do not repeat, and its replicas agree on them."""

import pytest

from tests.exec_wrapper.adapters.daemons.conftest import DaemonCell
from tests.exec_wrapper.adapters.daemons.kept_cell import ask, begin

pytestmark = pytest.mark.slow


def test_no_two_reads_get_the_same_time(cell: DaemonCell) -> None:
    begin(cell)
    reads = "[time.time_ns() for _ in range(3000)]"
    in_thread = f"__import__('concurrent.futures').futures.ThreadPoolExecutor().submit(lambda: {reads}).result()"
    times = ask(cell, f"{reads} + {in_thread} + (save() or {reads})") + ask(cell, reads)
    assert times == sorted(set(times))
    files = "[(DATA / f'item-{time.time_ns() // 1000}').touch() for _ in range(5)]"
    assert ask(cell, f"{reads} and {files} and len(list(DATA.glob('item-*')))") == 5
