"""A rule that one server breaks is noticed on that server, before any other fault could make it harmful."""

import pytest

from agreement.paxos.election import Election
from agreement.paxos.voting import Voting
from tests.agreement.pbft.removed_rules import Removal, edit
from tests.simulation.agreement.run import run_seed

BUGS = {
    "A1: ballot .* may have been used before": edit(Election.campaign, "seen.round + 1", "1"),
    "A4: .* has not stored its vote": edit(
        Voting.vote, "put_slot(context.number, slot,", "put_slot(context.number, 0,"
    ),
}


@pytest.mark.parametrize(("rule", "bug"), BUGS.items(), ids=[rule[:2] for rule in BUGS])
def test_a_planted_bug_breaks_an_invariant(rule: str, bug: Removal, monkeypatch: pytest.MonkeyPatch) -> None:
    bug(monkeypatch)
    with pytest.raises(AssertionError, match=rule):
        run_seed(4)
