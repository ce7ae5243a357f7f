"""Requests that crash the domains that execute them.

Source: docs/internals/rules.md, L13.
"""

from replica_manager.core.cell.poison import Death, Poison
from replica_manager.protocol.reasons import IS_STABLE, NO_FRESH_DOMAIN, OVERTAKEN


def held_after(deaths: int, f_prime: int) -> Poison:
    poison = Poison()
    assert [poison.note_death(7, f_prime) for _ in range(deaths)].count(True) <= 1
    return poison


def test_a_request_is_held_after_more_than_f_prime_crashes() -> None:
    """Up to f' crashes are within the bound, so other domains still receive it."""
    assert not held_after(1, 1).is_held(7)
    assert held_after(2, 1).is_held(7)
    assert not held_after(2, 2).is_held(7)


def test_crashes_of_domains_that_were_active_together_on_one_server_count_once() -> None:
    """Its hypervisor may have crashed."""
    poison = Poison()
    together = [Death(0, 1, 20), Death(0, 5, 21)]
    assert [poison.note_death(7, 1, death) for death in together] == [False, False]
    assert poison.note_death(7, 1, Death(1, 1, 22))
    poison.retry(7)
    assert [poison.note_death(7, 1, death) for death in together] == [False, False], "counted anew"


def test_a_domain_that_was_activated_after_the_first_crash_counts_again() -> None:
    """It cannot have shared the cause of the first crash, unless that is the request."""
    poison = Poison()
    assert [poison.note_death(7, 1, death) for death in (Death(0, 1, 20), Death(0, 21, 30))] == [False, True]


def test_crashes_at_different_requests_hold_nothing() -> None:
    """Each of them may be an accident."""
    poison = Poison()
    assert not any(poison.note_death(sequence, 1) for sequence in range(1, 20))


def test_a_hold_is_reported_once() -> None:
    """A third crash changes nothing."""
    poison = held_after(2, 1)
    assert not poison.note_death(7, 1)
    assert poison.is_held(7)


def test_a_retry_counts_crashes_from_zero() -> None:
    """Otherwise the next crash would hold the request again at once."""
    poison = held_after(2, 1)
    poison.retry(7)
    assert not poison.is_held(7)
    assert not poison.note_death(7, 1)
    assert poison.note_death(7, 1)


def test_a_skip_needs_all_consents_and_a_domain_without_the_request() -> None:
    """Stability is local knowledge, so every live server is asked."""
    poison = held_after(2, 1)
    poison.begin_skipping(7, token=3)
    assert poison.consent(0, 7, is_open=True, has_fresh_domain=False) is None
    assert poison.decide_skips([0, 1], lambda _: True) == []
    assert poison.consent(1, 7, is_open=True, has_fresh_domain=True) is None
    assert poison.decide_skips([0, 1], lambda _: True) == [(7, 3, "")]
    assert poison.skipped == {7}
    assert not poison.is_held(7)
    assert not poison.is_being_skipped(7)
    assert not poison.note_death(7, 0), "a late death at a skipped number holds nothing"


def test_a_skip_does_not_wait_for_a_departed_server() -> None:
    """Its answer will not come."""
    poison = held_after(2, 1)
    poison.begin_skipping(7, token=3)
    poison.consent(1, 7, is_open=True, has_fresh_domain=True)
    assert poison.decide_skips([1], lambda _: True) == [(7, 3, "")]


def test_a_request_that_every_domain_has_received_is_not_skipped() -> None:
    """The cell would have no state to continue from."""
    poison = held_after(2, 1)
    poison.begin_skipping(7, token=3)
    for server in (0, 1):
        poison.consent(server, 7, is_open=True, has_fresh_domain=False)
    assert poison.decide_skips([0, 1], lambda _: True) == [(7, 3, NO_FRESH_DOMAIN)]
    assert poison.is_held(7)


def test_one_server_with_a_stable_result_refuses_the_skip() -> None:
    """A reply that was sent cannot be taken back."""
    poison = held_after(2, 1)
    poison.begin_skipping(7, token=3)
    assert poison.consent(1, 7, is_open=False, has_fresh_domain=True) == (3, IS_STABLE.format(1))
    assert poison.consent(0, 7, is_open=True, has_fresh_domain=True) is None
    assert poison.decide_skips([0, 1], lambda _: True) == []
    assert not poison.skipped


def test_a_consent_to_an_earlier_skip_does_not_count_for_this_one() -> None:
    """That server has resumed voting on the request."""
    poison = held_after(2, 1)
    poison.begin_skipping(7, token=3)
    assert poison.end_skipping(7) == (3, OVERTAKEN)
    assert poison.end_skipping(7) is None
    poison.begin_skipping(7, token=4)
    for server in (0, 1):
        poison.consent(server, 7, is_open=True, has_fresh_domain=True, token=3, executed=["s0.g1"])
    assert poison.decide_skips([0, 1], lambda _: True) == []
    assert poison.executed == {7: ()}


def test_an_unrequested_consent_is_ignored() -> None:
    """It answers a skip that has ended."""
    poison = Poison()
    assert poison.consent(0, 7, is_open=False, has_fresh_domain=True) is None


def test_a_request_that_is_stable_everywhere_is_neither_held_nor_skipped() -> None:
    """Up to and including that number."""
    poison = Poison()
    for sequence in (4, 5):
        poison.note_death(sequence, 0)
        poison.skipped.add(sequence)
    poison.drop_through(4)
    assert [poison.is_held(4), poison.is_held(5)] == [False, True]
    assert poison.skipped == {5}
    assert not poison.note_death(4, 1), "its deaths are forgotten"


def test_everything_below_stable_all_is_forgotten() -> None:
    """L12: otherwise the state would grow with every crash."""
    poison = held_after(2, 1)
    poison.note_death(9, 1)
    poison.skipped.add(6)
    poison.drop_through(8)
    assert poison.rows() == [[(9, 1)], [], [], []]


def test_crashes_and_skips_survive_a_snapshot() -> None:
    """S6: everything that `apply` reads is in the snapshot."""
    poison = held_after(2, 1)
    poison.skipped.add(6)
    poison.begin_skipping(7, token=3)
    poison.consent(0, 7, is_open=True, has_fresh_domain=True, executed=["s0.g1"])
    poison.note_death(8, 1, Death(1, 4, 9))
    assert Poison.of_rows(poison.rows()).rows() == poison.rows()


def test_a_retry_or_stability_forgets_which_domains_crashed_together() -> None:
    retried, stable = Poison(), Poison()
    for poison in (retried, stable):
        poison.note_death(5, 1, Death(0, 1, 7))
    retried.retry(5)
    stable.drop_through(5)
    assert retried.rows() == stable.rows() == Poison().rows()


def test_a_domain_that_the_first_crash_itself_activated_counts_again() -> None:
    poison = Poison()
    poison.note_death(5, 1, Death(0, 1, 7))
    assert poison.note_death(5, 1, Death(0, 7, 9))
