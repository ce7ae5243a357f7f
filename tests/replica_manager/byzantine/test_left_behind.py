"""A server whose log passes its slow domain, which has been sent the missing operations all the same."""

from dataclasses import replace

from agreement.pbft.messages import Checkpoint
from exec_wrapper.protocol.wire import Synced
from tests.replica_manager.byzantine.lockstep import SETTINGS, Cell


def test_it_signs_no_checkpoint_until_its_disk_has_reached_the_log():
    cell = Cell(agreement=replace(SETTINGS.agreement, history_slots=2))
    domain, receive, held = cell[3].domain, cell[3].domain.receive, []
    domain.receive = lambda frame: held.extend(receive(frame)) or []
    cell.write(8)
    cell.run(50)
    assert cell[3].core.context.journal.base.slot == 4

    def signed():
        return {message.slot for sender, _, message in cell.sent if sender == 3 and isinstance(message, Checkpoint)}

    answers, held[:] = held[:], []
    cell[3].core.on_domain_frames(domain.name, answers, cell.now_ms)
    cell.run(50)
    assert (signed(), cell[3].core.status().has_state, type(held[0])) == (set(), True, Synced)
    cell[3].core.on_domain_frames(domain.name, held, cell.now_ms)
    cell.settle()
    assert 8 in signed()


def test_it_adopts_updates_while_its_domain_owes_answers_from_before_the_log():
    cell = Cell(
        "rebft", agreement=replace(SETTINGS.agreement, history_slots=2), refresh_updates_max=1, buffer_bytes_max=1
    )
    cell[3].domain.receive = lambda _frame: []
    cell.write(12)
    cell.run(50)
    cell.write(1)
    assert cell[3].core.status().has_state
    assert cell[3].core.context.journal.base.slot > 0
