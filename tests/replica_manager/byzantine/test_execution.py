"""Strict execution: replies, the log, restarts, and results that differ."""

from dataclasses import replace
from hashlib import sha256

import pytest

from agreement.pbft.certificates import Signatures
from agreement.pbft.membership import OPERATOR, Client
from agreement.pbft.messages import Commit, Prepare, PrePrepare
from exec_wrapper.protocol.operator_requests import PREFIX
from exec_wrapper.protocol.wire import Executed, Pong, Synced
from replica_manager.byzantine import replies
from replica_manager.byzantine.client_messages import Recall, Reply, Submit, Superseded
from replica_manager.byzantine.settings import Application
from replica_manager.protocol.requests import Outcome
from tests.agreement.pbft.fake_signer import FakeSigner, key_of
from tests.replica_manager.byzantine.lockstep import SETTINGS, START_US, Cell

SHORT_HISTORY = replace(SETTINGS.agreement, history_slots=8)


def ask(cell, server, message, client="alice"):
    """Return what one server answers to a client's message."""
    cell.replies.clear()
    assert not cell[server].core.on_client(client, message, cell.now_ms)
    cell.settle()
    return [reply for _, _, reply in cell.replies]


def test_the_replier_sends_the_reply_and_the_others_its_digest():
    cell = Cell()
    request = cell.submit(b"set a 1", b"get a", replier=2)
    results = cell.results(request, 1)
    assert {server: result.reply for server, result in results.items()} == {0: None, 1: None, 2: b"1", 3: None}
    assert {result.digest for result in results.values()} == {sha256(b"1").digest()}
    assert len(cell.replies) == 4, "the results of a request travel together"


def test_a_reply_waits_until_its_slot_is_in_the_log():
    cell = Cell()
    cell[3].is_disk_slow = True
    request = cell.submit(b"set a 1")
    assert cell[3].domain.rows == {b"a": b"1"}
    assert set(cell.results(request)) == {0, 1, 2}
    cell[3].is_disk_slow = False
    cell.settle()
    assert 3 in cell.results(request)


def test_a_repetition_is_answered_without_another_execution():
    cell = Cell()
    request = cell.submit(b"append a x", b"get a")
    cell.submit(b"get a")
    (reply,) = ask(cell, 1, Recall(request.summary, (1,)))
    assert [result.reply for result in reply.results] == [None, b"x"]
    assert len(ask(cell, 1, Submit(request))[0].results) == 2
    assert cell[1].domain.executed == [1, 2, 3]


def test_a_client_gets_no_reply_of_another_client():
    cell = Cell()
    secret, own = cell.submit(b"set a 1"), cell.submit(b"get b", client="bob")
    assert cell[1].core.on_client("bob", Recall(secret.summary, (0,)), 0) == "the request names another client"
    forged = type(own.summary)("bob", 0, 1, secret.digest, 1, None)
    assert ask(cell, 1, Recall(forged, (0,)), "bob") == [Superseded(secret.digest, own.number)]


def test_an_evicted_reply_is_lost_or_superseded():
    cell = Cell(reply_bytes_max=300)
    older, last = cell.submit(b"get a"), cell.submit(b"get a")
    cell.submit(b"get a", client="bob")
    assert ask(cell, 0, Submit(older)) == [Superseded(older.digest, last.number)]
    assert ask(cell, 0, Submit(last))[0].results[0].outcome is Outcome.REPLY_LOST


def test_large_replies_are_split_and_repeated_within_a_budget(monkeypatch):
    monkeypatch.setattr(replies, "MESSAGE_BYTES", 1500)
    monkeypatch.setattr(replies, "BUDGET_BYTES", 3000)
    cell = Cell()
    cell.submit(b"set a " + b"x" * 1000)
    recall = Recall(cell.submit(b"get a", b"get a", b"get a").summary, (0, 1, 2))
    assert [(reply.first, len(reply.results)) for reply in ask(cell, 1, recall)] == [(0, 1), (1, 1), (2, 1)]
    assert ask(cell, 1, recall) == []
    cell.run(100)
    assert ask(cell, 1, recall)


def test_a_request_that_waits_for_its_result_is_confirmed_once():
    cell = Cell()
    request = cell.submit(b"hang")
    assert not cell.replies
    cell.run(500)
    assert [reply for server, _, reply in cell.replies if server == 0] == [Reply(0, request.digest, 0, ())]


@pytest.mark.parametrize(("is_http", "payload"), [(True, b"GET / HTTP/1.1\r\n\r\nset a 1"), (False, PREFIX + b" a 1")])
def test_a_malformed_operation_reaches_the_service_only_from_the_operator(is_http, payload):
    cell = Cell(application=Application(is_http=is_http))
    request = cell.submit(payload, b"GET / HTTP/1.1\r\nHost: a\r\n\r\n")
    assert {result.outcome for result in cell.results(request).values()} == {Outcome.MALFORMED}
    cell.submit(payload, client=OPERATOR)
    assert cell[0].domain.executed == [2, 3]


def test_the_service_clock_survives_the_cutting_of_the_log():
    cell = Cell(application=Application(clock_start_us=5000), agreement=SHORT_HISTORY)
    cell.run(100)
    assert cell.results(cell.submit(b"set a 1"))[0].reply == b"5000:1"
    for _ in range(5):
        cell.write(4)
        cell.run(100)
    cell[0].start()
    assert cell[0].core.context.journal.base.slot > 0
    request = cell.call(b"set a 2")
    assert cell.results(request)[0].reply == b"%d:2" % (cell.wall_us() - START_US - 100_000 + 5000)


def test_the_log_is_cut_only_where_the_domain_has_synced():
    cell = Cell(agreement=SHORT_HISTORY)
    receive = cell[1].domain.receive
    cell[1].domain.receive = lambda frame: [one for one in receive(frame) if not isinstance(one, Synced)]
    for _ in range(6):
        cell.write(4)
        cell.run(100)
    assert [server.core.context.journal.base.slot for server in cell.servers] == [16, 0, 16, 16]


def test_a_sync_that_was_lost_with_the_domain_is_repeated():
    cell = Cell(agreement=SHORT_HISTORY)
    receive = cell[1].domain.receive
    cell[1].domain.receive = lambda frame: [one for one in receive(frame) if not isinstance(one, Synced)]
    cell.write(8)
    cell.run(100)
    assert cell[1].core.status().domains[0].synced_cursor == 1
    cell[1].kill_domain("s1.g1")
    cell.run_until(lambda: cell[1].core.status().domains[0].synced_cursor == 9, limit_ms=2000)


@pytest.mark.parametrize("mode", ["pbft", "rebft"])
def test_a_power_cut_of_all_servers_undoes_nothing(mode):
    cell = Cell(mode, agreement=SHORT_HISTORY)
    for _ in range(25):
        cell.call(b"append a x")
        cell.run(50)
    cell.call(b"append a x")
    for server in cell.servers:
        server.cut_power()
        server.start()
    cell.run(200)
    assert cell.results(cell.call(b"get a"))[0].reply == b"x" * 26
    assert not any(server.seen("replacement_began") for server in cell.servers)


def test_a_domain_that_is_ahead_of_the_log_waits_and_loses_only_the_replies():
    cell = Cell()
    cell[3].is_disk_slow = True
    request = cell.submit(b"append a x")
    cell[3].domain.disk.sync()
    cell[3].is_disk_slow = False
    cell[3].start()
    cell.run(300)
    assert ask(cell, 3, Submit(request))[0].results[0].outcome is Outcome.REPLY_LOST
    cell.write(8)
    cell.run(100)
    assert cell.has_equal_states()
    assert cell[3].core.status().executed_slot == 9
    assert not cell[3].seen("results_contradicted")


@pytest.mark.parametrize("frame", [Executed(9, b"", b""), Synced(1), Pong(0)])
def test_a_domain_that_violates_the_protocol_is_stopped_and_replaced(frame):
    cell = Cell()
    cell.write(2)
    cell[1].core.on_domain_frames("s1.g1", [frame], cell.now_ms)
    cell.run_until(lambda: cell[1].seen("domain_replaced"))
    assert cell[1].seen("domain_misbehaved")
    assert cell.has_equal_states()


def test_a_contradicted_server_replaces_its_domain_and_keeps_the_old_disk():
    cell = Cell()
    cell.call(b"set a 1")
    cell[2].domain.rows[b"a"] = b"wrong"
    cell.call(b"get a")
    cell.write(2)
    cell.run_until(lambda: cell[2].discards)
    assert [len(server.seen("results_contradicted")) for server in cell.servers] == [0, 0, 1, 0]
    assert cell[2].discards == [("s2.g1", True)]
    assert cell.has_equal_states()


def test_of_two_equal_groups_only_one_gives_up_its_state():
    cell = Cell()
    for server in cell.servers:
        server.domain.luck = b"%d" % (server.id % 2)
    cell.call(b"random a")
    cell.write(3)
    cell.run_until(cell.has_equal_states)
    assert [server.id for server in cell.servers if server.seen("replacement_began")] in ([0, 2], [1, 3])


@pytest.mark.parametrize("mode", ["pbft", "rebft"])
def test_states_that_all_differ_are_kept_and_the_cell_serves_on(mode):
    cell = Cell(mode)
    cell.submit(b"random a")
    cell.run(500)
    for server in cell.servers:
        server.domain.luck = b"%d" % min(server.id, 2)
    cell.write(3)
    cell.submit(b"random b")
    cell.run(500)
    cell.write(12)
    cell.run_until(lambda: cell[0].seen("replacement_failed"))
    assert cell[0].seen("results_diverged")
    cell.write(12)
    assert [server.domain.rows[b"a"] for server in cell.servers] == [b"s0.g1", b"s1.g1", b"s2.g1", b"s3.g1"]


def test_suspected_domains_are_replaced_at_most_once_per_interval():
    cell = Cell(dissent_interval_ms=3000)
    for _ in range(3):
        cell[2].domain.rows[b"a"] = b"wrong"
        cell.call(b"get a")
        cell.write(7)
        cell.run(200)
    assert len(cell[2].seen("replacement_began")) == 1
    cell.run_until(lambda: len(cell[2].seen("domain_replaced")) == 2)


def test_conflicting_votes_are_reported_with_their_signatures():
    cell = Cell()
    cell.network = lambda _sender, _receiver, message: None if isinstance(message, Commit) else message
    cell.submit(b"set a 1")
    assert any(isinstance(message, PrePrepare) for _, _, message in cell.sent)
    signature = cell[3].core.context.agreement.sign(Prepare.kind, 0, 1, bytes(32))
    cell.send(3, 1, Prepare(0, 0, 1, bytes(32), signature))
    cell.run(50)
    (event,) = cell[1].seen("server_equivocated")
    assert event["server"] == 3
    assert any(signature.hex() in vote for vote in event["votes"])


def test_explain_describes_an_operation():
    cell = Cell()
    cell.submit(b"set a 1", b"get a", client="bob")
    found = cell[0].core.explain(2)
    assert (found.slot, found.client, found.payload, found.outcome) == (1, "bob", b"get a", "answered")
    assert (found.time_us, found.reply_digest) == (START_US + 1, sha256(b"1").digest())
    assert cell[0].core.explain(0) is cell[0].core.explain(3) is None


def test_a_domain_that_claims_a_cursor_beyond_the_log_is_replaced():
    cell = Cell()
    cell[3].disks["s3.g1"].cursor = 10**9
    cell[3].start()
    cell.write(12)
    cell.run_until(lambda: cell[3].seen("domain_replaced"))
    assert cell.has_equal_states()


def test_a_client_with_a_new_key_may_repeat_a_request_digest():
    cell = Cell(reply_bytes_max=900)
    request = cell.call(b"append a x")
    cell.reconfigure(clients=(Client("alice", key_of("alice", 1)), cell.first.clients[1]))
    membership = cell[0].core.context.agreement.membership
    ask(cell, 0, Submit(Signatures(FakeSigner(key_of("alice", 1))).signed_request(membership, request)))
    for _ in range(6):
        last = cell.call(b"get a", client="bob")
    assert cell.results(last)[0].reply == b"xx"
