"""Names and versions that a service makes from times do not repeat, and replicas of any age agree on them."""

from collections.abc import Iterator

import pytest

from exec_wrapper.protocol import groups
from tests.exec_wrapper.adapters.outside.replicas import Cell, body, empty_cell, request

pytestmark = [pytest.mark.slow, pytest.mark.netns]
STORE = "[write('item-%d' % (time.time_ns() // 1000)) for _ in range({})]"
COUNT = "len(list(DATA.glob('item-*')))"


@pytest.fixture(scope="module")
def cell(shim_library: str) -> Iterator[Cell]:
    with empty_cell(shim_library) as cell:
        cell.active = [cell.start(cell.describe()) for _ in range(2)]
        yield cell


def at_once(cell: Cell, payload: bytes) -> bytes:
    """Order a request one microsecond after the last."""
    cell.now_us += 1 - 1_000_000
    return cell.order(payload).reply


def test_files_that_are_named_by_the_time_do_not_overwrite_each_other(cell: Cell) -> None:
    before = int(cell.run(COUNT))
    for count in (3, 150, 3):
        at_once(cell, request(STORE.format(count)))
    assert len(groups.decode_replies(at_once(cell, groups.encode_envelope([request(STORE.format(120))] * 3)))) == 3
    at_once(cell, request(STORE.format(4)))
    assert int(cell.run(COUNT)) - before == 520


def test_a_new_replica_agrees_on_them(cell: Cell) -> None:
    at_once(cell, request(STORE.format(20)))
    old, new = cell.active[0], cell.start(cell.describe())
    new.set_state(old.cursor() - 1, 1, iter(old.state()))
    cell.active.append(new)
    cold = "remembered.get('pid') or remembered.update(pid=[time.time() for _ in range(9)])"
    at_once(cell, request(f"({cold}, {STORE.format(3)}, time.time_ns())[-1]"))


def test_each_change_gives_a_file_and_its_directory_a_later_time(cell: Cell) -> None:
    change = request(
        "write('document', 'same') or '%d %d' % ((DATA / 'document').stat().st_mtime_ns, DATA.stat().st_mtime_ns)"
    )
    cell.run("1")
    files, directories = zip(*(map(int, body(at_once(cell, change)).split()) for _ in range(3)), strict=True)
    assert files[0] < files[1] < files[2] == int(cell.run("(DATA / 'document').stat().st_mtime_ns"))
    assert directories[0] < directories[1] < directories[2]
