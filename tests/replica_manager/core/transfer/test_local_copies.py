"""A repair fetches only the parts of which its server has no verified copy.

Source: docs/internals/rules.md, M12.
"""

from collections.abc import Collection

import pytest

from exec_wrapper.protocol.wire import Pong, SetPart
from replica_manager.core.transfer.filling import Filling
from replica_manager.protocol.identifiers import DomainId
from tests.replica_manager.core.recovery.repair_bench import A0, A1, P1, Bench, fill_one, joining

PARTS = [b"part %d" % index for index in range(20)]


def fetched(bench: Bench, damaged: Collection[int] = ()) -> list[int]:
    """Load the fresh domain, with some parts damaged on the local disk. Return those that came from a peer."""
    remote, loaded = [], []
    while asked := bench.asked():
        bench.output.frames.clear()
        for domain, index in asked:
            is_local = domain.startswith("s0")
            remote += [] if is_local else [index]
            bench.part(domain, index, b"" if is_local and index in damaged else PARTS[index])
        for fresh, frame in list(bench.output.frames):
            if isinstance(frame, SetPart):
                loaded.append(frame.data)
                if not frame.is_last:
                    bench.repair.on_frame(fresh, Pong(frame.index), bench.output)
    assert loaded == PARTS
    return sorted(remote)


def second_domain() -> tuple[Bench, DomainId]:
    """A joining server has loaded one domain, and the snapshot for the next is ordered. Also return the first."""
    bench = joining()
    first = fill_one(bench, A1, P1)
    bench.tick()
    bench.order(*bench.link(*bench.booted()))
    return bench, first


@pytest.mark.parametrize("damaged", [[], [1], list(range(0, 20, 2)), list(range(20))])
def test_only_the_parts_that_are_damaged_on_the_local_disk_are_fetched(damaged: list[int]) -> None:
    bench = Bench()
    bench.begin_point()
    for donor in (A0, P1):
        bench.give(donor, PARTS)
    assert fetched(bench, damaged) == damaged


@pytest.mark.parametrize(("count", "expected"), [(20, [3]), (18, [3, 18, 19]), (0, list(range(20)))])
def test_a_joining_server_fetches_only_what_its_first_domain_lacks_or_has_wrong(
    count: int, expected: list[int]
) -> None:
    bench, first = second_domain()
    assert bench.feeds[first].owes_state(bench.cell.open_point)
    bench.give(first, [*PARTS[:3], b"wrong", *PARTS[4:]], count=count)
    assert bench.asked() == [], "it has no vote"
    assert [bench.give(donor, PARTS) for donor in (A1, P1)] == [[], []]
    assert fetched(bench) == expected


def test_a_local_copy_that_is_reported_late_is_tried_before_the_next_peer() -> None:
    copies = ["s1.g1", "s0.g1", "s0.g2"]
    filling = Filling("s1.g3", 61, 1, [bytes(32)], lambda _: copies, server=1)
    assert filling.wanted() == [(0, "s1.g1")]
    filling.on_damaged(0)
    assert filling.wanted() == [(0, "s0.g1")]
    copies.insert(1, "s1.g2")
    for donor in ("s1.g2", "s0.g2"):
        filling.on_damaged(0)
        assert filling.wanted() == [(0, donor)]
