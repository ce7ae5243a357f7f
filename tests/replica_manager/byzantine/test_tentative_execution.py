"""One server under best-effort determinism: what its domain is sent, and what it makes of the settled results."""

from hashlib import sha256

import pytest

from exec_wrapper.protocol.wire import (
    Applied,
    ApplyUpdates,
    Execute,
    Executed,
    Pong,
    Rewind,
    Rewound,
    SyncBefore,
    Synced,
)
from replica_manager.byzantine import best_effort
from replica_manager.byzantine.best_effort import RUNNING_MAX, UNKNOWN, BestEffort, TentativeFeed
from replica_manager.byzantine.client_messages import Result
from replica_manager.byzantine.execution import Outcomes
from replica_manager.byzantine.settings import Application
from replica_manager.byzantine.settlement import (
    EMPTY,
    SETTLE_SESSION,
    VERDICTS_MAX,
    ResultVote,
    update_bytes_max,
)
from replica_manager.core.execution.errors import FeedMisuse
from replica_manager.core.execution.power import Power
from replica_manager.protocol.requests import Outcome
from tests.replica_manager.byzantine.lockstep import SETTINGS
from tests.replica_manager.byzantine.settling import MALFORMED, SettlingBench, answer
from tests.replica_manager.byzantine.workbench import EXECUTION_LIMIT_MS, STALL_MS, hello, manifest_of

DOMAIN = "s1.g1"
REPLY = sha256(b"r").digest()


class Server(SettlingBench):
    def start(self):
        super().start()
        self.recorded, self.outcomes = [], Outcomes(self.context)
        self.feed = TentativeFeed(self.context, DOMAIN, is_filled=True)
        self.execution = BestEffort(self.context, self, self.outcomes)

    def record(self, request, first, results, slot):
        """Stands in for `Replies`."""
        self.recorded.append((request, first, results, slot))

    def boot(self, cursor=1):
        self.feed.on_linked(hello(cursor))
        self.feed.pump(cursor - 1, is_lazy=False)
        assert self.frames() == [SyncBefore(cursor)]
        self.feed.take(Synced(cursor))

    def reboot(self, cursor=1):
        self.feed.on_gone()
        self.boot(cursor)

    def step(self, after_ms=0, *, is_paused=False):
        """Work as the core does, and return the frames. An `Execute` is shortened to its sequence number."""
        self.wait(after_ms)
        self.execution.advance(self.feed)
        self.feed.pump(self.journal.end.sequence, is_lazy=False)
        assert self.execution.speculate(self.feed, is_paused=is_paused)
        return [frame.sequence if isinstance(frame, Execute) else frame for frame in self.frames()]

    def answer(self, first, *results):
        for sequence, result in enumerate(map(answer, results), first):
            assert self.feed.take(Executed(sequence, result.reply, result.update))

    def execute(self, *results):
        """Deliver the first operations, and let the domain answer them."""
        request = self.admit(*[b"op"] * len(results))
        self.step()
        self.answer(1, *results)
        self.step()
        return request

    def votes(self):
        return [one for peer, one in self.take("sends") if peer == 2 and isinstance(one, ResultVote)]


def booted(*arguments, **options):
    server = Server(*arguments, **options)
    server.boot()
    return server


@pytest.fixture
def server():
    return booted()


# -- executing ahead ---------------------------------------------------------------------------------------------


def test_each_operation_names_its_predecessor_and_has_the_time_of_the_service():
    server = booted(application=Application(is_best_effort=True, clock_start_us=5000))
    server.admit(b"a", MALFORMED, b"b", b"c")
    server.execution.speculate(server.feed, is_paused=False)
    server.answer(1, "xr")
    server.answer(3, "xr", "xr")
    server.admit(b"d")
    server.execution.speculate(server.feed, is_paused=False)
    assert [(one[:3], one.payload) for one in server.frames()] == [
        ((0, 1, 5000), b"a"),
        ((1, 3, 5002), b"b"),
        ((3, 4, 5003), b"c"),
        ((4, 5, 5004), b"d"),
    ]


def test_a_paused_or_suspended_domain_executes_nothing(server):
    server.admit(b"a")
    assert server.step(is_paused=True) == []
    server.feed.power = Power.SUSPENDING
    assert server.step() == []


def test_a_fresh_domain_is_not_asked_to_sync_before_it_has_a_state(server):
    fresh = TentativeFeed(server.context, "s1.g2", is_filled=False)
    fresh.on_linked(hello())
    assert fresh.sync_wanted is None


def test_a_sync_that_was_wanted_while_nothing_was_known_happens_at_the_position_of_the_domain(server):
    server.feed.sync_wanted = UNKNOWN
    assert server.step() == [SyncBefore(1)]


def test_a_domain_owes_few_answers_and_runs_no_further_ahead_than_one_vote_reaches(server):
    server.admit(*[b"a"] * 100)
    batches = []
    while batch := server.step():
        batches.append(len(batch))
        assert server.feed.is_owing
        server.answer(batch[0], *["xr"] * len(batch))
    assert batches == [RUNNING_MAX] * (VERDICTS_MAX // RUNNING_MAX)
    assert not server.feed.is_owing


def test_large_operations_and_large_answers_stop_the_run_ahead(server, monkeypatch):
    monkeypatch.setattr(best_effort, "OWED_BYTES_MAX", 10)
    monkeypatch.setattr(best_effort, "ANSWERED_BYTES_MAX", 6)
    server.admit(b"12345", b"1234", b"1", b"12345678", b"a")
    assert server.step() == [1, 2, 3]
    server.answer(1, "xr", "xr", "xr")
    assert server.step() == []
    assert not server.feed.try_execute(4, server.journal.inputs[4])
    server.settle(1, "xr")
    assert server.step() == [4, 5]


# -- settled results ---------------------------------------------------------------------------------------------


def test_a_domain_whose_updates_are_settled_is_sent_nothing_more(server):
    request = server.execute("xr", "_r", "yr")
    assert server.votes() == [server.vote(1, 1, "xr", "_r", "yr")]
    server.settle(1, "xr", "_r")
    assert (server.step(), server.feed.confirmed, server.feed.tentative_count) == ([], 2, 1)
    assert server.recorded == [(request.digest, 0, [Result(Outcome.ANSWERED, REPLY, b"r")] * 2, 2)]
    assert (server.agreement.executed_slot, server.execution.update_count) == (2, 1)
    assert (server.votes(), server.take("events")) == ([server.vote(1, 3, "yr")], [])


def test_results_are_recorded_in_runs_of_consecutive_operations_of_one_request(server):
    first, second = server.admit(b"a", MALFORMED, b"b", b"c"), server.admit(MALFORMED, MALFORMED, b"d", b"e", b"f")
    server.settle(1, *["xr"] * 6)
    server.step()
    refused, answered = Result(Outcome.MALFORMED, EMPTY), Result(Outcome.ANSWERED, REPLY)
    assert server.recorded == [
        (first.digest, 1, [refused], 1),
        (second.digest, 0, [refused] * 2, 2),
        (first.digest, 0, [answered], 3),
        (first.digest, 2, [answered] * 2, 3),
        (second.digest, 2, [answered] * 3, 3),
    ]


def test_a_vote_takes_account_of_a_settlement_that_was_delivered_just_before(server):
    server.execute("xr", "yr")
    server.votes()
    server.settle(1, "xr")
    server.feed.pump(1, is_lazy=False)
    server.execution.speculate(server.feed, is_paused=False)
    assert server.votes() == [server.vote(1, 2, "yr")]


def test_a_vote_is_repeated_on_time_although_agreement_has_had_no_input(server):
    server.execute("xr")
    votes = server.votes()
    server.context.now_ms += STALL_MS
    server.execution.speculate(server.feed, is_paused=False)
    assert server.votes() == votes == [server.vote(1, 1, "xr")]


def test_a_refused_operation_does_not_use_up_the_result_of_an_earlier_one(server):
    server.execute("xr")
    server.admit(MALFORMED)
    server.settle(1, "xr")
    server.step()
    assert server.recorded[-1][2] == [Result(Outcome.ANSWERED, REPLY, b"r")]


@pytest.mark.parametrize(
    ("settled", "case", "is_dissent", "rewinds"),
    [
        ("xs", "reply_dissent", True, False),
        ("yr", "update_dissent", True, True),
        ("x?", "reply_disputed", False, False),
        ("y?", "reply_disputed", False, True),
        ("-", "void", False, True),
    ],
)
def test_a_result_that_differs_from_the_settled_one_is_reported(server, settled, case, is_dissent, rewinds):
    server.execute("xr")
    server.settle(1, settled)
    assert server.step() == [Rewind(1)] * rewinds
    dissenters = [DOMAIN] * is_dissent
    assert server.seen("request_disputed") == [
        {"sequence": 1, "case": case, "request": "2 bytes", "dissenters": dissenters}
    ]
    assert server.outcomes.contradictions == server.feed.is_outvoted == is_dissent
    assert server.recorded[0][2][0].reply == (b"r" if settled == "yr" else None)


def dissent(sequence, case):
    return {"sequence": sequence, "case": case, "request": "2 bytes", "dissenters": [DOMAIN]}


@pytest.mark.parametrize("order", ["settlement first", "together", "feed first"])
@pytest.mark.parametrize(("result", "case"), [("xr", ""), ("xs", "reply_dissent"), ("yr", "update_dissent")])
def test_a_result_that_comes_too_late_for_a_vote_is_compared_too(server, order, result, case):
    server.admit(b"op")
    server.step()
    server.settle(1, "xr")
    if order == "settlement first":
        server.step()
    server.answer(1, result)
    if order == "feed first":
        server.feed.pump(1, is_lazy=False)
    assert server.step() + server.step() == [Rewind(1)] * (case == "update_dissent")
    assert server.seen("request_disputed") == [dissent(1, case)] * bool(case)
    assert server.outcomes.contradictions == server.feed.is_outvoted == bool(case)
    assert not server.feed.suspicion


def test_a_new_domain_is_not_blamed_for_a_result_of_the_old_one(server):
    server.execute("xr")
    server.feed = TentativeFeed(server.context, "s1.g2", is_filled=True)
    server.boot()
    server.step()
    server.settle(1, "yr")
    server.step()
    assert server.seen("request_disputed") == [dissent(1, "update_dissent")]
    assert not server.feed.is_outvoted


def test_late_results_that_build_on_an_outvoted_update_are_not_reported(server):
    server.admit(b"op", b"op", b"op")
    server.step()
    server.settle(1, "xr", "xr", "xr")
    server.step()
    server.answer(1, "xs", "yr", "zr")
    assert server.step() == [Rewind(2)]
    server.feed.take(Rewound(2))
    server.step()
    assert server.seen("request_disputed") == [dissent(1, "reply_dissent"), dissent(2, "update_dissent")]


@pytest.mark.parametrize(("settled", "case"), [("-", "void"), ("x?", "reply_disputed")])
def test_a_late_result_is_not_blamed_if_the_others_have_not_agreed(server, settled, case):
    server.admit(b"op")
    server.step()
    server.settle(1, settled)
    server.step()
    server.answer(1, "yr")
    assert server.step() == [Rewind(1)]
    assert server.seen("request_disputed") == [dissent(1, case) | {"dissenters": []}]


@pytest.mark.parametrize("excess", [0, 1])
def test_the_report_says_if_the_update_was_too_large(server, excess):
    server.admit(b"a")
    server.step()
    server.feed.take(Executed(1, b"", bytes(update_bytes_max(server.membership) + excess)))
    server.step()
    server.settle(1, "-")
    server.step()
    assert ("cause" in server.seen("request_disputed")[0]) == excess


def test_a_restart_repeats_no_report_and_no_message():
    server = booted(3)
    server.admit(b"a", passive=(2,))
    server.settle(1, "-")
    server.start()
    server.step()
    assert (server.take("events"), server.take("sends")) == ([], [])


def test_the_active_backups_take_turns_in_sending_the_decided_slots_to_a_passive_server():
    received = []
    for own in range(4):
        server = booted(own)
        for passive in ((3,), (3,), ()):
            server.admit(b"a", passive=passive)
        server.step()
        received += [(one.certificate.slot, own, receiver) for receiver, one in server.take("sends")]
    assert sorted(received) == [(1, 2, 3), (2, 1, 3)]


def test_a_slot_does_not_count_as_executed_while_the_domain_lacks_too_many_updates():
    server = booted(buffer_bytes_max=0)
    server.admit(b"a", b"b")
    server.settle(1, "xr")
    server.settle(2, "yr")
    assert server.step() == [ApplyUpdates(0, 2, ((1, b"x"), (2, b"y")))]
    assert server.agreement.executed_slot == 2
    server.feed.take(Applied(2))
    server.step()
    assert server.agreement.executed_slot == 3


def test_no_results_are_compared_at_a_checkpoint(server):
    server.pad(4)
    server.step()
    assert server.replica.outcomes == []


def test_the_server_whose_settlement_counted_last_submits_the_next_one_at_once(server):
    server.execute("xr", "yr")
    server.settle(1, "xr", submitter="s1")
    server.pad(3)
    server.execution.on_vote(0, server.vote(0, 2, "yr"))
    server.step()
    assert [(one.client, one.session, one.operations[1:]) for one in server.replica.pending] == [
        ("s1", SETTLE_SESSION, (b"y",))
    ]


# -- rewinding ---------------------------------------------------------------------------------------------------


def test_a_domain_with_another_update_rewinds_and_applies_the_settled_one(server):
    server.admit(b"a", b"b", b"c", b"d")
    server.step()
    server.answer(1, "xr", "yr", "zr")
    server.step()
    server.settle(1, "xr", "wr")
    server.votes()
    assert server.step() == [Rewind(2)]
    server.answer(4, "zr")
    assert (server.step(), server.feed.is_owing, server.feed.drop_tentative()) == ([], True, False)
    assert server.feed.take(Rewound(2))
    assert server.seen("domain_rewound") == [{"domain": DOMAIN, "cursor": 2}]
    assert server.step() == [ApplyUpdates(1, 2, ((2, b"w"),))]
    assert server.feed.is_owing
    assert server.feed.take(Applied(2))
    assert (server.step(), server.votes(), server.feed.tentative_count) == ([3], [], 1)


def test_after_a_rewind_the_run_ahead_doubles_with_each_settled_update(server):
    server.execute("xr")
    server.settle(1, "_r")
    server.step()
    server.feed.take(Rewound(1))
    server.admit(*[b"a"] * 20)
    server.step()
    server.feed.take(Applied(1))
    assert server.step() == [2]
    for sequence, sent in ((2, [3, 4]), (3, [5, 6, 7])):
        server.answer(sequence, "xr")
        server.settle(sequence, "xr")
        assert server.step() == sent


def test_a_settled_update_waits_for_the_answer_of_the_domain(server):
    server.admit(b"a", b"b")
    server.step()
    server.settle(1, "xr")
    assert (server.step(), server.feed.confirmed) == ([], 0)
    server.answer(1, "xr")
    assert (server.step(), server.feed.confirmed, server.votes()) == ([], 1, [])


@pytest.mark.parametrize("is_answered", [False, True])
def test_the_domain_passes_over_a_refused_operation_between_tentative_ones(server, is_answered):
    server.admit(b"a", MALFORMED, b"b")
    server.step()
    server.answer(1, "xr")
    if is_answered:
        server.answer(3, "yr")
    server.settle(1, "xr")
    assert (server.step(), server.feed.confirmed) == ([], 2)


def test_a_domain_that_has_dropped_answers_waits_until_the_vote_on_them_is_settled(server):
    assert server.feed.drop_tentative()
    server.execute("xr")
    assert not server.feed.drop_tentative()
    assert not server.feed.drop_tentative()
    assert server.step() == [Rewind(1)]
    server.feed.take(Rewound(1))
    server.admit(b"b")
    assert (server.step(), server.feed.drop_tentative()) == ([], True)
    server.settle(1, "xr")
    server.step()
    server.feed.take(Applied(1))
    assert (server.step(), server.recorded[0][2][0].reply) == ([2], b"r")


def test_nothing_is_executed_during_a_rewind(server):
    server.admit(b"a")
    server.step()
    server.feed.drop_tentative()
    server.answer(1, "xr")
    assert server.step() == [Rewind(1)]
    server.feed.take(Rewound(1))
    assert server.step() == [1]


@pytest.mark.parametrize(
    ("is_rewinding", "is_answered", "frame"),
    [
        (False, False, Executed(2, b"", b"")),
        (False, True, Executed(1, b"", b"")),
        (False, True, Rewound(1)),
        (True, False, Rewound(1)),
        (True, True, Rewound(2)),
    ],
)
def test_an_answer_that_is_not_due_is_a_fault_of_the_domain(server, is_rewinding, is_answered, frame):
    server.admit(b"a")
    server.step()
    if is_answered:
        server.answer(1, "xr")
    if is_rewinding:
        server.feed.drop_tentative()
    assert not server.feed.take(Pong(0))
    with pytest.raises(FeedMisuse):
        server.feed.take(frame)


# -- domains that stop -------------------------------------------------------------------------------------------


def test_after_a_stop_the_operations_are_sent_one_by_one_and_the_deadly_one_gets_an_abstention(server):
    server.admit(b"a", b"die", b"b")
    assert server.step() == [1, 2, 3]
    server.reboot()
    assert server.step() == [1]
    server.answer(1, "xr")
    assert server.step() == [2]
    server.settle(1, "xr")
    server.step()
    server.votes()
    for sent, votes in (([2], []), ([], [server.vote(1, 2, "-")])):
        server.reboot(2)
        assert (server.step(), server.votes()) == (sent, votes)
    assert server.feed.deaths == 2
    server.settle(2, "-")
    server.admit(b"c", b"d")
    server.step()
    server.feed.take(Applied(2))
    assert (server.step(), server.feed.deaths) == ([3, 4, 5], 0)


def test_all_operations_that_were_unanswered_at_a_stop_are_sent_one_by_one(server):
    server.admit(b"a", b"b", b"c")
    server.step()
    server.reboot()
    server.step()
    server.answer(1, "xr")
    assert server.step() == [2]


@pytest.mark.parametrize(("silent_ms", "sent"), [(EXECUTION_LIMIT_MS, [1]), (EXECUTION_LIMIT_MS + 1, [])])
def test_an_operation_that_has_used_up_the_execution_limit_gets_no_second_attempt(server, silent_ms, sent):
    server.admit(b"hang")
    server.step()
    server.feed.silent_ms = silent_ms
    server.reboot()
    assert server.step() == sent


def test_a_stop_after_the_answer_is_blamed_on_the_last_operation_only_once(server):
    server.reboot()
    assert server.feed.deaths == 0
    server.execute("xr", "yr")
    server.reboot()
    server.reboot()
    assert (server.feed.deadly, server.feed.deaths, server.feed.tentative_count) == (2, 1, 0)
    server.settle(1, "xr", "yr")
    server.step()
    server.feed.take(Applied(2))
    server.reboot(3)
    assert server.feed.deaths == 0


def test_a_stop_is_forgotten_when_the_operation_has_been_executed_and_settled(server):
    server.admit(b"a")
    server.step()
    server.reboot()
    server.step()
    server.answer(1, "xr")
    assert (server.step(), server.feed.deaths) == ([], 1)
    server.settle(1, "xr")
    assert (server.step(), server.feed.deaths) == ([], 0)


def test_one_stop_at_a_settled_update_does_not_hold_it_back(server):
    server.execute("xr")
    server.settle(1, "yr")
    server.step()
    server.feed.take(Rewound(1))
    frames = server.step()
    server.reboot()
    assert server.step() == frames == [ApplyUpdates(0, 1, ((1, b"y"),))]


def test_a_rewind_ends_with_the_domain(server):
    server.execute("xr")
    server.feed.drop_tentative()
    server.frames()
    server.feed.on_gone()
    assert not server.feed.is_current
    server.boot()
    assert (server.feed.is_owing, server.feed.is_current) == (False, True)


def hold_at_an_update(server):
    server.settle(1, "xr")
    for _ in range(2):
        server.step()
        server.reboot()
    assert server.feed.is_held


@pytest.mark.parametrize(
    ("cause", "first", "count"),
    [
        pytest.param(lambda server: None, 1, 0, id="it can"),
        pytest.param(lambda server: server.feed.on_gone(), 1, 1, id="no domain"),
        pytest.param(hold_at_an_update, 2, 1, id="an update stops the domain"),
        pytest.param(lambda server: (server.cut(4), server.start(), server.boot()), 1, 2, id="no payloads"),
    ],
)
def test_a_server_abstains_in_the_end_from_what_it_cannot_execute(server, cause, first, count):
    server.admit(b"a", b"b")
    server.pad(4)
    server.admit(b"c")
    cause(server)
    assert server.step() == [1, 2, 3] * (not count)
    assert server.votes() == []
    server.step(EXECUTION_LIMIT_MS)
    assert server.votes() == ([server.vote(1, first, *"-" * count)] if count else [])


# -- passive servers, and servers that are behind ----------------------------------------------------------------


def test_a_passive_server_is_alert_only_while_a_round_is_overdue(server):
    server.step()
    server.step(5 * STALL_MS)
    assert not server.execution.is_alert
    server.admit(b"a")
    server.step(is_paused=True)
    server.step(5 * STALL_MS, is_paused=True)
    assert server.execution.is_alert


def test_a_passive_server_stays_alert_for_some_slots_after_the_others_have_disagreed(server):
    server.admit(b"a")
    for peer, result in ((0, "xr"), (2, "yr")):
        server.execution.on_vote(peer, server.vote(peer, 1, result))
    server.step(is_paused=True)
    server.step(STALL_MS, is_paused=True)
    server.settle(1, "xr")
    server.step(is_paused=True)
    server.pad(SETTINGS.agreement.calm_slots)
    assert server.execution.is_alert
    server.deliver()
    assert not server.execution.is_alert


@pytest.fixture
def peer():
    """Its log has four slots. Operation 1 is settled, and operation 2 is not."""
    peer = SettlingBench()
    peer.admit(b"op", b"op")
    peer.settle(1, "xr")
    peer.pad(4)
    return peer


def test_a_server_that_has_skipped_slots_abstains_in_the_round_that_its_peers_report(server, peer):
    server.skip_to(peer)
    for sender in (0, 2):
        server.execution.on_vote(sender, server.vote(sender, 2, f"x{sender}"))
    server.step()
    server.step(5 * STALL_MS)
    assert server.votes() == [server.vote(1, 2, "-")]


def test_a_server_that_has_skipped_slots_continues_at_a_manifest_without_its_earlier_results(server, peer):
    server.execute("wr", "wr")
    server.skip_to(peer)
    server.step()
    server.votes()
    server.journal.resume(manifest_of(4, b"", extra=peer.journal.extra))
    server.reboot(2)
    server.step()
    assert (server.execution.sequence, server.agreement.executed_slot, server.votes()) == (1, 4, [])
