"""A faulty server or client tries to stop delivery, or to depose a correct leader."""

from agreement.pbft.messages import Commit, Forward, Prepare, PrePrepare
from tests.agreement.pbft.faulty_server import FaultyServer
from tests.agreement.pbft.lockstep import REBFT, SETTINGS, TICK_MS, Cell
from tests.scenarios.byzantine.trap import trap

HOUR_US = 3600 * 10**6


@trap(earlier_batch_dropped="no server has the batch")
def test_a_prepared_certificate_is_revealed_two_views_late() -> None:
    cell = Cell()
    faulty = FaultyServer(cell, 0)
    hidden = faulty.batch(b"x")
    cell.lose(Prepare)
    faulty.send(faulty.proposal(hidden), [1, 2])
    faulty.shown = (faulty.certificate(Prepare, hidden.digest),)
    cell.submit(b"y")
    assert cell.run(1000, lambda: cell.messages(PrePrepare, sender=1))
    cell.restart()
    cell.isolated, faulty.is_following = {3}, True
    cell.loses = lambda packet: isinstance(packet.message, Prepare) and packet.message.view < 2
    cell.submit(b"z")
    assert cell.run(1000, lambda: cell[1].context.view == 2)
    cell.isolated, faulty.is_following = set(), False
    assert cell.delivers(b"x"), "no server has the batch to which the slot is bound"


@trap(view_entered_alone="no longer votes")
def test_one_server_times_out_alone_and_then_the_faulty_one_falls_silent() -> None:
    cell = Cell()
    FaultyServer(cell, 3)
    cell.isolated = {2}
    cell.submit(cell.request(b"x", client="bob"), to=[2])
    assert cell.run(1000, lambda: cell[2].context.wanted_view == 1)
    cell.isolated = set()
    cell.submit(b"y")
    assert cell.delivers(b"y", within_ms=0), "the server that timed out no longer votes"


@trap(time_of_bound_slot_checked="refused as too old")
def test_a_view_change_lasts_longer_than_the_clock_tolerance() -> None:
    cell = Cell()
    cell.lose(Commit)
    cell.submit(b"x")
    FaultyServer(cell, 0)
    cell.clock_offset_us += HOUR_US
    cell.loses = lambda packet: isinstance(packet.message, Commit) and packet.message.view == 0
    assert cell.delivers(b"x"), "the prepared batch is refused as too old"


@trap(timer_reset_at_limit="censored", timer_only_samples_the_limit="censored")
def test_a_leader_ignores_one_client_and_keeps_the_window_full() -> None:
    """Whenever the backups look at their timers, delivery stands at the limit."""
    cell = Cell()
    cell.loses = lambda packet: isinstance(packet.message, Forward) and packet.receiver == 0
    for node in cell.nodes.values():
        node.is_executing = False
    cell.fill(8, to=[0])
    cell.submit(b"x", to=[1, 2, 3])
    for _ in range(SETTINGS.election_ms // TICK_MS + 1):
        for node in cell.nodes.values():
            node.replica.on_executed(node.context.stable_slot + 4)
        cell.fill(4, to=[0])
        assert cell.each("delivered_slot") == cell.each("limit")
        if cell.run(2 * TICK_MS, lambda: cell[1].context.view):
            break
    for node in cell.nodes.values():
        node.execute()
    assert cell.delivers(b"x", within_ms=0), "the client is censored"


@trap(pending_until_same_digest="the view has changed")
def test_a_client_signs_two_requests_with_one_number() -> None:
    cell = Cell()
    for server, operation in enumerate((b"x", b"y", b"y", b"y")):
        cell[server].replica.submit(cell.request(operation, number=1), cell.now_ms)
    cell.run(1000)
    assert cell.each("view") == [0, 0, 0, 0], "the view has changed"
    assert cell[3].operations == [b"x"]


@trap(no_forwarding="the view has changed", weak_certificate_of_f="the view has changed")
def test_a_client_sends_to_one_backup_only_and_a_faulty_server_wants_the_next_view() -> None:
    cell = Cell()
    faulty = FaultyServer(cell, 3)
    faulty.send(faulty.status(wanted_view=1))
    cell.submit(b"x", to=[2])
    cell.run(1000)
    assert cell.each("view") == [0, 0, 0], "the view has changed"
    assert cell[0].operations == [b"x"]


@trap(no_decided="left behind", no_switch="the passive server does not take over")
def test_an_active_server_commits_to_one_peer_only_and_falls_silent() -> None:
    cell = Cell(REBFT)
    cell.fill(1)
    assert cell[3].context.is_passive
    faulty = FaultyServer(cell, 2)
    cell.submit(b"x", to=[0])
    digest = cell.messages(PrePrepare)[-1].batch.digest
    faulty.send(faulty.vote(Prepare, digest, slot=2), [0, 1])
    faulty.send(faulty.vote(Commit, digest, slot=2), [0])
    assert cell.each("delivered_slot") == [2, 1, 1]
    assert cell.run(1000, lambda: cell.each("delivered_slot") == [2, 2, 2]), "two correct servers are left behind"
    cell.submit(b"y", to=[0])
    assert cell.delivers(b"y", within_ms=SETTINGS.stall_ms), "the passive server does not take over"
