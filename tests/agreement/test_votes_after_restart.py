"""A vote from before a restart is sent when the leader asks again."""

from agreement.paxos.messages import Accept
from agreement.paxos.settings import AgreementSettings
from tests.agreement.local_cell import S0, S1, LocalCell


def test_votes_from_before_a_restart_are_sent_after_it() -> None:
    """A restart with intact storage keeps the votes, so the member must still report them.

    Here, all slots in flight have such votes. No new proposal can therefore hide it if they are not reported.
    """
    cell = LocalCell(1, settings=AgreementSettings(slots_in_flight_max=2))
    cell.elect()
    cell.run()
    for number in range(2):
        cell.propose(S0, b"x%d" % number)
    cell.sync(S0)
    for frame in [frame for frame in cell.pool if isinstance(frame[2], Accept)]:
        cell.deliver(cell.pool.index(frame))
    cell.sync(S1)
    cell.pool.clear()  # every Accepted is lost
    cell.crash(S1)
    cell.restart(S1)
    cell.propose(S0, b"y")
    cell.advance(60_000)
    assert cell.payloads(S0) == [b"x0", b"x1", b"y"]
