"""The resource use of a group of processes, when some of them exit."""

from hypothesis import given
from hypothesis import strategies as st

from benchmarks.harness.usage import FamilyLedger, Process, Use, family_of


def process(
    pid: int, cpu_s: float, parent: int = 1, *, waited_for: float = 0.0, session: int = 0, writes: int = 0
) -> Process:
    return Process(pid, parent, session, 1000 + pid, Use(cpu_s, writes), Use(waited_for))


def test_a_family_is_the_session_of_its_leader_and_all_descendants() -> None:
    """PostgreSQL's servers are sessions of their own; an orphan in the session has another parent."""
    rows = [
        process(10, 0, session=10),
        process(11, 0, 10, session=10),
        process(12, 0, 11, session=12),
        process(13, 0, 1, session=10),
        process(20, 0, session=20),
        process(21, 0, 20, session=20),
    ]
    everybody = {row.pid: row for row in rows}
    assert family_of(10, everybody) == {10, 11, 12, 13}
    assert family_of(20, everybody) == {20, 21}
    assert family_of(99, everybody) == set()


def test_the_use_is_that_of_all_members() -> None:
    ledger = FamilyLedger()
    used = ledger.record([process(10, 1.0, writes=5), process(11, 2.0, 10, waited_for=0.5, writes=7)])
    assert used == Use(3.5, 12)


def test_a_child_that_its_parent_waited_for_is_not_counted_twice() -> None:
    ledger = FamilyLedger()
    ledger.record([process(10, 1.0), process(11, 2.0, 10)])
    assert ledger.record([process(10, 1.0, waited_for=2.25)]) == Use(3.25)


def test_a_family_that_ends_keeps_what_it_was_last_seen_with() -> None:
    """The hypervisor reaps the leader, so no member of the family inherits its use."""
    ledger = FamilyLedger()
    before = ledger.record([process(10, 1.0, writes=3), process(11, 2.0, 10), process(12, 4.0, 11)])
    assert ledger.record([]) == before == Use(7.0, 3)
    assert ledger.record([]) == before


def test_an_orphan_that_ends_is_remembered() -> None:
    ledger = FamilyLedger()
    ledger.record([process(10, 1.0), process(11, 2.0, 1)])
    assert ledger.record([process(10, 1.5)]) == Use(3.5)


def test_another_process_with_the_same_id_is_another_one() -> None:
    ledger = FamilyLedger()
    ledger.record([process(11, 2.0, 1)])
    reborn = process(11, 0.5, 1)._replace(started=9999)
    assert ledger.record([reborn]) == Use(2.5)


@given(st.lists(st.lists(st.tuples(st.integers(1, 6), st.floats(0, 10)), max_size=6), max_size=6))
def test_the_use_never_falls_when_no_parent_waits(looks: list[list[tuple[int, float]]]) -> None:
    """Processes only ever use more."""
    ledger, used, last = FamilyLedger(), {}, 0.0
    for look in looks:
        for pid, more in look:
            used[pid] = used.get(pid, 0.0) + more
        now = ledger.record([process(pid, used[pid], 0) for pid in {pid for pid, _ in look}]).cpu_s
        assert now >= last - 1e-6
        last = now
