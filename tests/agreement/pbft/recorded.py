"""A run in which every kind of message is sent and every kind of record is written."""

from dataclasses import replace

from agreement.pbft.membership import OPERATOR
from agreement.pbft.messages import AskVotes, Command, Commit, NewView
from tests.agreement.pbft.fake_signer import membership_of, unsigned
from tests.agreement.pbft.fake_tpm import attested
from tests.agreement.pbft.lockstep import REBFT, SETTINGS, Cell


def recorded_cell() -> Cell:
    """Return a cell in view 1 of epoch 1, with a stable checkpoint, adopted slots and an open slot."""
    cell = Cell(REBFT, replace(SETTINGS, history_slots=4))
    cell.submit(cell.request(b"first", b"second"))
    cell.submit(cell.request(b"attachment", client=OPERATOR, command=Command(b"command")))
    cell.submit(cell.reconfiguration())
    cell.fill(5)
    cell.isolated = {0}
    cell.submit(b"in the next view")
    assert cell.delivers(b"in the next view")
    cell.fill(3)
    cell.isolated = set()
    cell.run(600)
    cell.send(1, [0], cell[1].context.history.decided(1))
    cell.send(1, [0], unsigned(cell[1].context.epochs.handovers[0]))
    cell.send(1, [0], AskVotes(1))
    cell.lose(Commit)
    cell.submit(b"open")
    cell.lose()
    return cell


def recorded_attested_cell() -> Cell:
    """Return a cell with TPMs in view 1, with a bound slot, an undecided one, and a server that casts plain votes."""
    cell = Cell(attested(membership_of((1, 1, 1))))
    cell.fill(5)
    cell.lose(Commit)
    cell.submit(b"bound")
    assert cell.run(3000, lambda: cell.messages(NewView))
    cell.lose()
    assert cell.delivers(b"bound")
    cell[2].tpm.reboot()
    cell.restart(2)
    cell.run(300)
    cell.lose(Commit)
    cell.submit(b"open")
    cell.lose()
    return cell
