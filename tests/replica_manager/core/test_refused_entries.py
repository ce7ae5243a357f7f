"""A manager's own entries keep their order when agreement refuses one."""

from replica_manager.core.cell.entries import NextBooted, Stopped, encode_entry
from tests.replica_manager.core.lockstep_cell import LockstepCell


def test_the_end_of_a_fresh_domain_does_not_overtake_its_refused_announcement() -> None:
    """Otherwise the domain would stay `starting` for ever, and a roll-out would wait for it."""
    core = LockstepCell().cores[0]
    announcement, end = NextBooted("s0.g3", 1), Stopped("s0.g3", "it has crashed", 0)
    core.propose(announcement)
    (refused,) = core.take_output().proposals
    core.on_proposal_refused(refused)
    core.propose(end)
    assert core.take_output().proposals == [encode_entry(announcement), encode_entry(end)]
