"""Turns a scenario into a test that passes with all rules, and must fail without each rule that it names."""

from collections.abc import Callable, Mapping

import pytest

from tests.agreement.pbft.removed_rules import REMOVALS, Removal


def trap(removals: Mapping[str, Removal] = REMOVALS, /, **violations: str) -> Callable[[Callable[[], None]], object]:
    """Each keyword names a removal, and gives a pattern for the message of the assertion that must then fail."""

    def decorate(scenario: Callable[[], None]) -> object:
        @pytest.mark.parametrize("removed", ["all_rules", *violations])
        def test(removed: str, monkeypatch: pytest.MonkeyPatch) -> None:
            if removed in violations:
                removals[removed](monkeypatch)
                with pytest.raises(AssertionError, match=violations[removed]):
                    scenario()
            else:
                scenario()

        test.__doc__ = scenario.__doc__
        return test

    return decorate
