"""Rule K6 on one server: which requests it signs, when it submits them, and what it makes of their results."""

import json
from hashlib import sha256

import pytest

from agreement.pbft.certificates import statement
from agreement.pbft.membership import OPERATOR
from agreement.pbft.messages import JOINT_KIND, OPERATIONS_MAX, Command, Request
from exec_wrapper.protocol.operator_requests import JOB, SCHEDULE, OperatorRequest
from replica_manager.byzantine.client_messages import Result
from replica_manager.byzantine.jobs import ASK_INTERVAL_US, JOB_SESSION, SCHEDULE_SESSION, SIGNATURES_KEPT, Jobs
from replica_manager.byzantine.messages import Cosigned
from replica_manager.byzantine.replies import Replies
from replica_manager.protocol.requests import Outcome
from tests.agreement.pbft.fake_signer import FakeSigner, key_of
from tests.replica_manager.byzantine.lockstep import START_US
from tests.replica_manager.byzantine.one_server import Fed, hello

SECOND_US = 1_000_000
OK = b"HTTP/1.1 200 OK\r\n\r\n"


def asking(second=0):
    return Request(OPERATOR, SCHEDULE_SESSION, START_US + second * SECOND_US, 0, (OperatorRequest(SCHEDULE).encode(),))


def running(second, *names):
    operations = tuple(OperatorRequest(JOB, name).encode() for name in names)
    return Request(OPERATOR, JOB_SESSION, START_US + second * SECOND_US, 0, operations)


def digests(*requests):
    return [request.digest for request in requests]


class Scheduling(Fed):
    """A server with a wrapped service and its `Jobs`."""

    is_wrapped = True

    def start(self):
        super().start()
        self.replies = Replies(self.context)
        self.jobs = Jobs(self.context, self.replies, lambda: self.is_wrapped)
        self.listeners += [self.replies.on_delivered, self.jobs.on_delivered]
        self.jobs.on_domain_linked()

    def signed(self, second=None):
        """Run a heartbeat at this second, and return the digests of the requests that are signed."""
        if second is not None:
            self.wall_us = START_US + round(second * SECOND_US)
        self.jobs.on_heartbeat(self.feed)
        return [message.digest for receiver, message in self.take("sends") if receiver == 0]

    def finish(self, request, *replies, outcome=Outcome.ANSWERED):
        self.replies.record(
            request.digest, 0, [Result(outcome, sha256(one or b"").digest(), one) for one in replies], 0
        )
        self.replies.flush()

    def complete(self, request, *replies, **options):
        self.decide(request)
        self.finish(request, *replies, **options)

    def cosign(self, peer, request, *, epoch=0, signature=None):
        data = statement(self.first, JOINT_KIND, 0, 0, request.digest)
        signature = signature or FakeSigner(key_of(peer)).sign(key_of(peer), data)
        self.jobs.on_cosigned(peer, Cosigned(epoch, request.digest, signature))

    def submitted(self):
        self.signed()
        return digests(*self.replica.pending)


def with_schedule(intervals_s, second=0):
    server = Scheduling()
    server.signed(second)
    server.complete(asking(), OK + json.dumps(intervals_s).encode())
    assert server.signed() == []
    return server


# -- the schedule --------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("reply", [None, b"\xff", OK + b"{", OK + b'{"job": 0}', OK + b'{"\xff": 1}'])
def test_the_schedule_is_requested_once_per_interval_until_a_usable_one_comes(reply):
    server, interval_s = Scheduling(), ASK_INTERVAL_US // SECOND_US
    assert server.signed(1) == digests(asking())
    server.complete(asking(), reply)
    assert server.signed(interval_s - 0.1) == []
    assert server.signed(interval_s) == digests(asking(interval_s))


def test_the_schedule_is_not_requested_again_while_its_reply_is_due():
    server = Scheduling()
    server.decide(asking())
    assert server.signed(100) == []


def test_the_schedule_is_requested_again_only_for_another_image():
    server = with_schedule({})
    server.reboot()
    assert server.signed(100) == []
    server.feed.on_linked(hello(image="newer"))
    assert server.signed() == digests(asking(100))


def test_the_schedule_is_requested_although_the_wrapper_names_no_image():
    server = Scheduling()
    server.feed.on_linked(hello(image=""))
    assert server.signed() == digests(asking())


def test_a_passive_server_asks_for_no_schedule_but_supports_a_peer_that_does():
    server = Scheduling()
    server.agreement.is_passive = True
    assert server.signed() == []
    server.cosign(2, asking())
    assert server.signed() == server.submitted() == digests(asking())


# -- signatures ----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("obstacle", ["not wrapped", "no state", "not booted", "barred key", "no member"])
def test_a_server_signs_nothing_without_a_wrapped_service_its_state_and_a_key(obstacle):
    server = Scheduling(own=4 if obstacle == "no member" else 1)
    server.is_wrapped, server.feed.is_filled = obstacle != "not wrapped", obstacle != "no state"
    if obstacle == "barred key":
        server.signer.bar(key_of(1))
    if obstacle == "not booted":
        server.jobs = Jobs(server.context, server.replies, lambda: True)
    else:
        server.jobs.on_domain_linked()
    assert server.signed() == []


def test_a_request_is_submitted_only_with_a_valid_signature_of_a_peer_in_this_epoch():
    server = Scheduling()
    server.cosign(0, asking(10))
    server.cosign(0, asking(), epoch=1)
    server.cosign(2, asking(), signature=b"false")
    server.cosign(2, asking())
    assert server.submitted() == []
    server.cosign(0, asking())
    assert server.submitted() == digests(asking())


def test_a_peer_that_has_not_signed_a_request_costs_no_verification():
    server = Scheduling()
    server.cosign(0, asking(10))
    server.signed()
    assert server.signer.verified == 0


@pytest.mark.parametrize(("later_count", "is_kept"), [(SIGNATURES_KEPT - 1, True), (SIGNATURES_KEPT, False)])
def test_only_the_last_distinct_signatures_of_a_peer_are_kept(later_count, is_kept):
    server = Scheduling()
    server.cosign(0, asking())
    for second in [*range(1, later_count + 1)] * 2:
        server.cosign(0, running(second, "job"))
    assert bool(server.submitted()) == is_kept


# -- jobs ----------------------------------------------------------------------------------------------------------


def test_a_job_is_due_from_the_next_multiple_of_its_interval_until_it_is_delivered():
    server = with_schedule({"job": 2})
    assert server.signed(1.999999) == []
    assert server.signed(2) == server.signed(3) == digests(running(2, "job"))
    server.complete(running(2, "job"), OK)
    assert server.signed() == []


def test_no_job_is_signed_while_an_earlier_one_runs():
    server = with_schedule({"job": 1})
    server.decide(running(1, "job"))
    assert server.signed(3) == []
    server.finish(running(1, "job"), OK)
    assert server.signed() == digests(running(3, "job"))


def test_jobs_that_are_due_together_share_a_request_and_a_frequent_job_does_not_displace_a_rare_one():
    server = with_schedule({"seldom": 5, "often": 1, "other": 2})
    assert server.signed(7) == digests(running(5, "often", "seldom"))


def test_a_request_has_no_more_jobs_than_it_may_have_operations():
    names = [f"job{one:03}" for one in range(OPERATIONS_MAX + 1)]
    assert with_schedule(dict.fromkeys(names, 1)).signed(1) == digests(running(1, *names[:-1]))


def test_a_clock_that_was_ahead_at_the_start_delays_the_first_job_only_by_the_tolerated_skew():
    server = with_schedule({"job": 1}, second=5000)
    assert server.signed(0) == server.signed(1) == []
    assert server.signed(2) == digests(running(2, "job"))


@pytest.mark.parametrize(
    "other",
    [
        Request("alice", JOB_SESSION, 1, 0, (b"a",)),
        Request(OPERATOR, JOB_SESSION, START_US, 0, (b"attachment",), Command(b"")),
        Request(OPERATOR, JOB_SESSION, START_US, 0, ()),
        Request(OPERATOR, 0, 1, 0, running(0, "job").operations),
    ],
)
def test_other_requests_are_not_taken_for_jobs(other):
    server = with_schedule({"job": 1})
    server.decide(other)
    assert server.signed(1) == digests(running(1, "job"))
    server.finish(other, b"HTTP/1.1 500 Error\r\n\r\n")
    server.signed()
    assert not server.take("events")


@pytest.mark.parametrize(
    ("outcome", "reply", "reason"),
    [
        (Outcome.ANSWERED, b"HTTP/1.1 200 OK\r\nX-Spare-Exit-Status: 0\r\n\r\nX-Spare-Exit-Status: 1", None),
        (Outcome.ANSWERED, b"HTTP/1.1 500 Error\r\nx-spare-exit-status: -9\r\n\r\n", "exit status -9"),
        (Outcome.ANSWERED, b"HTTP/1.0 404 Not Found\r\n\r\n", "HTTP status 404"),
        (Outcome.ANSWERED, None, None),
        (Outcome.REPLY_LOST, None, None),
        (Outcome.SKIPPED, b"", "its outcome is skipped"),
    ],
)
def test_a_job_is_reported_once_if_it_is_known_to_have_failed(outcome, reply, reason):
    server = with_schedule({})
    server.complete(running(1, "job"), reply, outcome=outcome)
    for _ in range(2):
        server.signed()
    assert server.take("events") == ([("periodic_job_failed", {"job": "job", "reason": reason})] if reason else [])


def test_a_passive_server_reports_nothing_about_a_job():
    server, request = with_schedule({"job": 1}), running(1, "job")
    server.adopt(request, updates={})
    server.finish(request, b"", outcome=Outcome.SKIPPED)
    assert (server.signed(2), server.take("events")) == (digests(running(2, "job")), [])


def test_a_job_whose_results_were_dropped_no_longer_holds_up_the_next():
    server = with_schedule({"job": 1})
    server.replies.drop_through(server.decide(running(1, "job")).slot)
    assert server.signed(2) == digests(running(2, "job"))


# -- upgrades ------------------------------------------------------------------------------------------------------


def test_a_server_without_peers_waits_for_nobody():
    server = Scheduling(own=0, weights=(1,), f=0, is_founder=False)
    assert server.submitted() == digests(asking())
