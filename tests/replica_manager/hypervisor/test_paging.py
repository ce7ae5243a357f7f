"""Paging out on a kernel that skips pages."""

import math

from replica_manager.hypervisor.paging import unmap


def test_a_page_that_the_guest_has_used_is_unmapped_and_a_locked_one_does_not_hold_up_the_pass() -> None:
    unused, used, locked = range(1), range(1, 2), range(2, 3)
    attempts_needed = {unused: 1, used: 2, locked: math.inf}

    def present() -> list[range]:
        return [run for run, count in attempts_needed.items() if count]

    def page_out(runs: list[range]) -> None:
        for run in runs:
            attempts_needed[run] -= 1

    assert unmap(present, page_out)
    assert present() == [locked]
    assert not unmap(list, page_out)
