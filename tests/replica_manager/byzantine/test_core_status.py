"""What a core tells the operator: its status, the explanation of an operation, and a snapshot."""

from hashlib import sha256

import pytest
from msgspec.structs import astuple

from agreement.pbft.membership import OPERATOR
from agreement.pbft.messages import Command
from replica_manager.byzantine.messages import StateWanted
from replica_manager.byzantine.output import DomainStatus, Explanation, PeerStatus
from replica_manager.byzantine.settings import Application
from tests.replica_manager.byzantine.lockstep import START_US, TICK_MS, Cell


def test_a_new_cell_claims_no_progress():
    status = Cell()[0].core.status()
    assert (status.member, status.checkpoint, status.passive, status.operator_number) == ("voter", (0, b""), (), 0)
    assert (status.executed_sequence, status.has_pending, status.stuck_sequence) == (0, False, None)
    assert status.domains == (DomainStatus("s0.g1", "active", "running", 1, 1, "fake"),)


def test_the_status_shows_how_far_agreement_the_domain_and_the_peers_have_come():
    cell = Cell("rebft")
    cell.write(3)
    order = cell.call(client=OPERATOR, command=Command(b""))
    cell.run(TICK_MS)
    cell[0].core.on_timer(TICK_MS + 7)
    status = cell[0].core.status()
    assert (status.delivered_slot, status.executed_slot, status.executed_sequence) == (4, 4, 3)
    assert (status.checkpoint[0], len(status.checkpoint[1]), status.operator_number) == (4, 32, order.number)
    assert status.peers == dict.fromkeys((1, 2, 3), PeerStatus(0, 4, 7))
    assert [astuple(cell[one].core.status().domains[0])[1:4] for one in (0, 3)] == [
        ("active", "running", 4),
        ("passive", "suspended", 1),
    ]


def test_a_fresh_domain_is_listed_after_the_serving_one_and_then_with_its_image_and_its_synced_cursor():
    cell = Cell()
    cell.write(2)
    cell[1].is_disk_slow = True
    assert cell[1].core.recover("newer") == ""
    cell.run(TICK_MS)
    assert cell[1].core.status().domains[1:] == (DomainStatus("s1.g2", "starting", "starting", 1, 1, ""),)
    assert "already" in cell[1].core.recover()
    cell[1].is_disk_slow = False
    cell.settle()
    assert [astuple(one)[:5] for one in cell[1].core.status().domains] == [("s1.g2", "active", "running", 3, 3)]


def test_a_server_that_is_no_member_yet_has_no_domain():
    status = Cell().add_server().core.status()
    assert (status.member, status.domains) == ("joining", ())


def test_an_operation_is_shown_as_stuck_from_the_second_stop_on_and_can_then_be_resolved():
    cell, stuck = Cell(skips_automatically=False), []
    assert "does not stop" in cell[0].core.resolve(1, skip=True)
    cell.submit(b"hang")
    for _ in range(2):
        cell[0].kill_domain("s0.g1")
        stuck.append(cell[0].core.status().stuck_sequence)
        cell.settle()
    assert (stuck, cell[0].core.resolve(1, skip=False)) == ([None, 1], "")


def test_every_operation_of_a_slot_is_explained_with_its_client_its_service_time_and_its_result():
    cell = Cell(application=Application(clock_start_us=5000))
    cell.submit(b"set a 1", b"set b 2")
    for request in (cell.request(b"get a"), cell.request(b"get a", b"get b", client="bob")):
        cell[0].core.submit(request, 0)
    cell.settle()
    expected = [(3, "alice", b"get a", b"1"), (4, "bob", b"get a", b"1"), (5, "bob", b"get b", b"2")]
    assert [cell[1].core.explain(sequence) for sequence, *_ in expected] == [
        Explanation(sequence, 2, client, 4999 + sequence, (), payload, "answered", sha256(reply).digest())
        for sequence, client, payload, reply in expected
    ]
    assert cell[1].core.explain(0) is cell[1].core.explain(6) is None


@pytest.mark.parametrize(
    ("payload", "server", "expected"),
    [(b"hang", 0, (b"hang", "", b"")), (b"get a", 3, (None, "answered", sha256(b"").digest()))],
)
def test_an_explanation_lacks_the_result_until_it_is_known_and_the_payload_on_a_passive_server(
    payload, server, expected
):
    cell = Cell("rebft")
    cell.submit(payload)
    assert cell[server].core.explain(1) == Explanation(1, 1, "alice", START_US, (3,), *expected)


def test_a_snapshot_is_offered_to_the_operator_only_once_it_is_complete():
    cell = Cell()
    cell[1].domain.is_hanging = True
    cell.submit(b"set a 1")
    request = cell.submit(client=OPERATOR, command=StateWanted().command)
    assert cell[1].core.offer_for(OPERATOR) is cell[0].core.offer_for("s1") is None
    number, manifest = cell[0].core.offer_for(OPERATOR)
    assert (number, manifest.sequence, cell[0].core.read_part(OPERATOR, 0)) == (request.number, 1, b"a 1")


def test_a_snapshot_that_the_operator_does_not_fetch_is_no_longer_offered():
    cell = Cell(state_ms=TICK_MS)
    cell.submit(client=OPERATOR, command=StateWanted().command)
    assert cell[0].core.offer_for(OPERATOR)
    cell.run(2 * TICK_MS)
    assert cell[0].core.offer_for(OPERATOR) is None
