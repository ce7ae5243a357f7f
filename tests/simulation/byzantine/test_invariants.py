"""A rule that one server breaks is noticed on that server, before any other fault could make it harmful."""

import pytest

from agreement.pbft.voting import Voting
from tests.agreement.pbft.removed_rules import Removal, edit
from tests.simulation.byzantine.run import run_seed

FOUR = {"weights": (1, 1, 1, 1), "f": 1, "is_best_effort": False, "adversary": "", "faults": ()}
BUGS = {
    "P3: one batch per slot and view": edit(Voting.maybe_propose, "self._proposed_slot = number", "pass"),
    "P4: every vote is in the log": edit(Voting._accept, "context.outbox.write(", "("),
}


@pytest.mark.parametrize(("rule", "bug"), BUGS.items(), ids=[rule[:2] for rule in BUGS])
def test_a_planted_bug_breaks_an_invariant(rule: str, bug: Removal, monkeypatch: pytest.MonkeyPatch) -> None:
    bug(monkeypatch)
    with pytest.raises(AssertionError, match=rule):
        run_seed(1, **FOUR)
