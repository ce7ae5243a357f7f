"""The ledger's limits and rare cases. tests/simulation/outside has the interleavings."""

import json
from typing import Any

import pytest

from exec_wrapper.adapters.outside import execution, ledger, losses, outbox
from exec_wrapper.adapters.outside.execution import Execution
from exec_wrapper.adapters.outside.ledger import Ledger, Verdict
from exec_wrapper.protocol import http_messages as http
from exec_wrapper.protocol import outside_messages as m
from exec_wrapper.protocol.description import OutsideRule
from exec_wrapper.protocol.operator_requests import COMMAND, JOB, LOSSES, OUTBOX, REPORT, SCHEDULE, OperatorRequest
from exec_wrapper.service_adapter import RequestContext
from tests.simulation.outside.shop import HOOK, PAY, RULES, TOKEN, sign, write

POST = b"POST / HTTP/1.1\r\n\r\n"
OK = http.HttpReply(200, b"OK", [], [b"done"])
PAYMENT, LOOKUP = m.Call("POST", PAY + "charges?key=secret"), m.Call("POST", TOKEN)
MAIL = m.Mail("shop@shop.test", ["a@user.test", "b@user.test"], b"Subject: =?utf-8?q?Gr=C3=BC=C3=9Fe?=\r\n\r\nHello")
SECOND_US = 1_000_000


class Site:
    """Plays the adapter and the gateway."""

    def __init__(self) -> None:
        self.records: dict[str, bytes] = {}
        self.jobs: dict[str, str] = {}
        self.ledger = Ledger(self.records, RULES, 30_000, lambda data, mark: sign(data) == mark, lambda _: self.jobs)
        self.now_us, self.sequence = 10**15, 0
        self.verdict = Verdict(OK, {})

    def context(self) -> RequestContext:
        self.sequence += 1
        return RequestContext(self.sequence, self.now_us, b"%032d" % self.sequence)

    def signed(self, kind: str, *fields: Any, **named: Any) -> bytes:
        return m.encode_message(m.Message(kind, *fields, **named), self.now_us, sign)

    def run(self, payload: bytes = POST) -> Execution:
        running = self.ledger.begin(payload, self.context())
        assert isinstance(running, Execution)
        return running

    def commit(self, verdict: Verdict | Execution) -> m.Status:
        assert isinstance(verdict, Verdict)
        self.verdict = verdict
        write(self.records, verdict)
        return m.read_status(http.canonical_reply(verdict.reply, b"POST", 0, 2**30)) or m.Status("answered")

    def order(self, payload: bytes) -> m.Status:
        return self.commit(self.ledger.begin(payload, self.context()))

    def tell(self, kind: str, *fields: Any, **named: Any) -> m.Status:
        return self.order(self.signed(kind, *fields, **named))

    def poll(self) -> m.Listing:
        return m.unpack(m.Listing, self.tell(m.LIST).body)

    def park(self, *calls: m.Call, running: Execution | None = None, changes: bytes = b"prefix") -> m.Status:
        running = running or self.run()
        assert [running.call(call) for call in calls][-1] is None
        return self.commit(self.ledger.park(running, changes))

    def resume(self, parked: m.Status, body: bytes = b"", **named: Any) -> Execution:
        assert self.tell(m.CLAIM, parked.id, parked.step, "n").state == m.CLAIMED
        answer = m.pack(m.Answer(200, [], body))
        return self.run(self.signed(m.RESUME, parked.id, parked.step, "n", answer, **named))

    def mail(self, mail: m.Mail = MAIL) -> bool:
        running = self.run()
        is_accepted = running.send_mail(mail)
        self.commit(self.ledger.finish(running, OK, False))
        return is_accepted

    def operate(self, action: str, *ids: str) -> Any:
        self.order(OperatorRequest(OUTBOX, action, ids).encode())
        return json.loads(b"".join(self.verdict.reply.body or []))


@pytest.fixture
def site() -> Site:
    return Site()


def answer_to(running: Execution, call: m.Call) -> m.Answer | None:
    answered = running.call(call)
    return answered and answered.answer


@pytest.mark.parametrize(
    ("url", "kind"),
    [
        ("https://api.test/v1", "lookup"),
        ("https://API.test:443/v1/x?next=/../y", "lookup"),
        ("https://api.test/v1/charges/1", "effect"),
        ("http://any.test:8080?x", "deferred"),
        *(
            (url, None)
            for url in (
                *("https://api.test/v10", "https://api.test/", "http://api.test/v1", "https://api.test:444/v1"),
                *("https://api.test/v1/../admin", "https://api.test/v1/%2e%2E/admin", "https://api.test/v1/..;/a"),
                *("https://api.test/v1/%252e%252e%252fadmin", "https://api.test/v1/..\\admin", "https://api.test/v1#"),
                *("https://api.test@other.test/v1", "https://api.test.other.test/v1", "https://api.test/v1/\r\nX: y"),
            )
        ),
    ],
)
def test_the_rule_with_the_longest_prefix_matches_an_unambiguous_url(url: str, kind: str | None) -> None:
    rules = [
        OutsideRule("https://api.test/v1", ["GET"], "lookup"),
        OutsideRule("https://api.test/v1/charges/", ["GET"], "effect"),
        OutsideRule("http://any.test:8080", ["GET"], "deferred"),
    ]
    rule = m.find_rule(rules, "GET", url)
    assert (rule and rule.kind) == kind
    assert m.find_rule(rules, "DELETE", url) is None


def test_text_cannot_pose_as_a_byte_string_and_later_fields_are_ignored() -> None:
    call = m.Call("POST", '{"bytes":3}\n', [["\xff", "\udcff"]], b'\n{"bytes":1}')  # type: ignore[list-item]
    assert m.unpack(m.Call, m.pack([*call, b"later"])) == call


def test_ordinary_requests_and_idle_polls_write_nothing(site: Site) -> None:
    running = site.run()
    assert answer_to(running, m.Call("GET", PAY)) is execution.UNLISTED
    assert site.ledger.finish(running, OK, True) == Verdict(OK, {}, keeps_changes=True)
    assert site.poll() == m.Listing([], [], [], [])
    assert site.records == {}


def test_a_message_needs_the_signature_and_a_current_time(site: Site) -> None:
    payload = site.signed(m.LIST)
    for forged in (payload.replace(b"true", b"null"), m.MESSAGE_START, m.MESSAGE_START + b"\r\n" + bytes(99)):
        assert site.order(forged).state == m.REFUSED
    for shift_us, state in ((m.VALID_US, m.LISTED), (m.VALID_US + 1, m.REFUSED), (-m.VALID_US - 1, m.REFUSED)):
        site.now_us = 10**15 + shift_us
        assert site.order(payload).state == state
    assert site.tell("of a later release").state == m.REFUSED


def test_a_command_that_parks_does_not_look_successful(site: Site) -> None:
    assert site.park(LOOKUP, running=site.run(OperatorRequest(COMMAND, "import").encode())).state == m.PARKED
    assert http.header_value(site.verdict.reply.header_lines, b"x-spare-error") == b"waiting"


def test_a_replay_gets_equal_calls_answered_in_order_with_the_time_and_seed_of_each_resume(site: Site) -> None:
    first = site.run(b"HEAD / HTTP/1.1\r\n\r\n")
    parked = site.park(LOOKUP, running=first)
    assert site.verdict.reply.status == 504
    assert not any(b"prefix" in value for value in site.records.values())
    site.now_us += SECOND_US
    second = site.resume(parked, b"one")
    parked = site.park(LOOKUP, LOOKUP, running=second)
    site.now_us += SECOND_US
    third = site.resume(parked, b"two")
    assert third.request.context == first.ordered
    for body, resumed in ((b"one", second.ordered), (b"two", third.ordered)):
        assert third.call(LOOKUP) == (m.Answer(200, [], body), resumed._replace(sequence=1))
    ended = site.commit(site.ledger.finish(third, OK, True))
    assert ended.body.endswith(b"\r\n\r\n"), "the reply to HEAD has no body"
    assert site.tell(m.CLAIM, parked.id, 0, "other").body == ended.body
    site.now_us += ledger.KEPT_US + 1
    site.poll()
    assert site.records == {}


@pytest.mark.parametrize(("size", "keeps_reply"), [(ledger.KEPT_REPLY_BYTES_MAX, True), (1, False)])
def test_a_reply_that_is_not_kept_still_reaches_the_gateway(site: Site, size: int, keeps_reply: bool) -> None:
    parked = site.park(LOOKUP)
    running = site.resume(parked, keeps_reply=keeps_reply)
    assert site.commit(site.ledger.finish(running, OK._replace(body=[b"x" * size]), True)).body.endswith(b"x" * size)
    assert site.tell(m.CLAIM, parked.id, 0, "n") == m.Status(m.ENDED, parked.id)


def test_only_the_newest_ends_are_remembered(site: Site) -> None:
    for _ in range(ledger.KEPT_MAX + 2):
        site.now_us += 1
        last = site.commit(site.ledger.finish(site.resume(site.park(LOOKUP)), OK, True))
    assert last.state == m.ENDED
    assert len(site.records) == ledger.KEPT_MAX


def test_a_lookup_is_claimed_again_after_its_timeout_but_an_effect_never(site: Site) -> None:
    lookup, payment = site.park(LOOKUP), site.park(PAYMENT)
    assert site.poll().calls == [], "the client's own gateway has a head start"
    site.now_us += SECOND_US
    assert len(site.poll().calls) == 2
    for nonce, wait_s, states in (("a", 15, "claimed claimed"), ("b", 1, "taken taken"), ("c", 0, "claimed taken")):
        assert [site.tell(m.CLAIM, one.id, 0, nonce).state for one in (lookup, payment)] == states.split()
        site.now_us += wait_s * SECOND_US


def test_effects_must_be_replayed_in_their_order(site: Site) -> None:
    other = PAYMENT._replace(body=b"other")
    parked = site.park(PAYMENT, other, running=site.resume(site.park(PAYMENT)), changes=b"second prefix")
    assert site.park(other, running=site.resume(parked), changes=b"third prefix").state == m.ABANDONED
    assert (site.verdict.prefix, site.verdict.abandoned) == (b"second prefix", f"POST {PAY}charges")


@pytest.mark.parametrize(("first", "error"), [(LOOKUP, b"too-many-calls"), (PAYMENT, b"interrupted")])
def test_too_many_calls_abandon_the_request(site: Site, first: m.Call, error: bytes) -> None:
    status = site.park(first)
    for count in range(1, m.CALLS_MAX + 1):
        assert status.state == m.PARKED
        status = site.park(first, *[LOOKUP] * count, running=site.resume(status))
    assert b"X-Spare-Error: " + error in status.body
    assert bool(site.verdict.prefix) == (first is PAYMENT)


def test_a_large_record_and_too_many_parked_requests_are_refused(site: Site) -> None:
    site.park(PAYMENT, changes=bytes(m.RECORD_BYTES_MAX))
    assert site.verdict == Verdict(ledger.RECORD_TOO_LARGE, {})
    parked = [site.park(LOOKUP) for _ in range(m.PARKED_MAX + 1)]
    assert site.verdict == Verdict(ledger.TOO_MANY_PARKED, {})
    assert site.park(LOOKUP, LOOKUP, running=site.resume(parked[0])).state == m.PARKED


def test_during_a_hold_only_requests_that_change_nothing_are_answered(site: Site) -> None:
    lookup = site.park(LOOKUP, running=site.run(OperatorRequest(JOB, "cron").encode()))
    assert site.verdict.reply.status == 202
    site.park(PAYMENT)
    site.now_us += 70 * SECOND_US
    assert site.run(OperatorRequest(SCHEDULE).encode()).is_tentative
    assert site.operate("list")["items"] == []
    assert site.order(OperatorRequest(JOB, "cron").encode()).state == m.BUSY
    assert site.park(LOOKUP, running=site.run(b"GET / HTTP/1.1\r\n\r\n")).state == m.BUSY
    assert site.tell(m.CLAIM, lookup.id, 0, "n").state == m.CLAIMED
    assert site.tell(m.RESUME, lookup.id, 0, "n").state == site.tell(m.WORK, "worker").state == m.BUSY


def test_while_writes_are_refused_a_page_may_look_something_up_but_neither_pay_nor_mail(site: Site) -> None:
    page = b"GET / HTTP/1.1\r\n\r\n"
    paying = site.park(PAYMENT)
    site.order(OperatorRequest(LOSSES, REPORT, ["1", "servers"]).encode())
    running = site.resume(paying)
    assert running.call(PAYMENT) is not None
    assert site.commit(site.ledger.finish(running, OK, True)).state == m.ENDED
    assert site.verdict.keeps_changes, "a request that has paid before the refusal completes"

    assert site.park(LOOKUP, running=site.run(page)).state == m.PARKED
    site.park(PAYMENT, running=site.run(page))
    assert site.verdict == Verdict(losses.REFUSED, {})
    running = site.run(page)
    running.send_mail(MAIL)
    assert site.ledger.finish(running, OK, False) == Verdict(losses.REFUSED, {})


def test_after_an_expired_hold_calls_fail_until_a_gateway_signs_a_new_poll(site: Site) -> None:
    parked = site.park(PAYMENT)
    site.now_us += 70 * SECOND_US
    leaked = site.signed(m.LIST)
    site.now_us += 1
    assert site.order(POST).state == m.BUSY
    assert (site.verdict.prefix, site.verdict.abandoned) == (b"", "")
    assert b"Nothing was changed" in site.tell(m.CLAIM, parked.id, 0, "n").body
    site.order(leaked)
    assert answer_to(site.run(), PAYMENT) is execution.NO_GATEWAY
    site.poll()
    assert site.park(PAYMENT).state == m.PARKED


def test_setting_the_time_back_prolongs_neither_a_hold_nor_a_lease(site: Site) -> None:
    site.mail()
    site.tell(m.CLAIM, *site.poll().mail[0], "n")
    site.tell(m.CLAIM, site.park(PAYMENT).id, 0, "n")
    site.now_us -= 3600 * SECOND_US
    assert site.order(POST).state == m.BUSY
    assert site.verdict.prefix == b"prefix"
    assert not site.run().is_tentative
    assert len(site.poll().mail) == 1


def test_abandoning_everything_leaves_only_the_outbox(site: Site) -> None:
    site.park(LOOKUP)
    running = site.run()
    running.send_mail(MAIL)
    site.tell(m.CLAIM, site.park(PAYMENT, running=running).id, 0, "n")
    assert site.poll().mail == []
    site.commit(site.ledger.abandon_all(site.context()))
    assert site.verdict.prefix == b"prefix"
    assert len(site.operate("delete", "all")["changed"]) == 1
    assert site.records == {}


def test_an_imported_outbox_delivers_each_item_under_the_same_key(site: Site) -> None:
    """The gateway makes `Message-ID` and `Idempotency-Key` of the id, so a recipient can recognize the repetition."""
    site.mail()
    (imported := Site()).records.update(site.records)
    imported.now_us += 3600 * SECOND_US
    imported.commit(imported.ledger.abandon_all(imported.context()))
    ((identity, step),) = site.poll().mail
    assert imported.poll().mail == [[identity, step]]
    assert imported.tell(m.CLAIM, identity, step, "new") == site.tell(m.CLAIM, identity, step, "former")


def test_a_worker_with_a_parked_job_gets_no_other(site: Site) -> None:
    site.jobs = {"rq": "token"}
    assert site.poll().jobs == [["rq", "token"]]  # type: ignore[comparison-overlap]
    parked = site.park(LOOKUP, running=site.run(site.signed(m.WORK, "rq", nonce="token")))
    assert site.poll().jobs == []
    assert site.tell(m.WORK, "rq", nonce="token").state == m.TAKEN
    assert site.resume(parked).request.job == ("rq", "token", "")


def test_only_the_claim_that_is_sending_renews_a_lease(site: Site) -> None:
    site.mail()
    ((identity, step),) = site.poll().mail
    site.tell(m.CLAIM, identity, step, "n")
    for _ in range(3):
        site.now_us += 59 * SECOND_US
        assert site.poll().mail == []
        assert site.tell(m.RENEW, identity, step, "n").state == m.RENEWED
    site.now_us += 60 * SECOND_US
    assert site.tell(m.CLAIM, *site.poll().mail[0], "other").state == m.CLAIMED
    assert site.tell(m.RENEW, identity, step, "n").state == m.TAKEN
    site.tell(m.FAILED, identity, step + 1, "other")
    assert site.tell(m.RENEW, identity, step + 1, "other").state == m.TAKEN
    site.tell(m.DONE, identity, step, "n")
    assert site.tell(m.RENEW, identity, step, "n").state == m.GONE


def test_mail_is_retried_with_growing_pauses_and_then_stays_as_failed(site: Site) -> None:
    site.mail()
    is_paused, started_us = [], site.now_us
    for pause_s in (2, 2, 4, 8, outbox.GIVE_UP_US // SECOND_US, None):
        ((identity, step),) = site.poll().mail
        claimed = m.unpack(m.Claimed, site.tell(m.CLAIM, identity, step, f"n{step}").body)
        assert list(claimed.item[1]) == (["b@user.test"] if step else MAIL.recipients)
        site.tell(m.FAILED, identity, step, f"n{step}", failure="452 mailbox full", recipients=["b@user.test"])
        assert site.tell(m.CLAIM, identity, step, f"n{step}").state == m.TAKEN, "a leaked claim takes no lease"
        site.now_us += (pause_s or 1000) * SECOND_US - 1
        is_paused.append(site.poll().mail == [])
        site.now_us += 1
    assert is_paused == [True, True, True, True, False, True]
    (item,) = site.operate("list")["items"]
    assert (item["state"], item["attempts"], item["created_us"], item["subject"]) == ("failed", 6, started_us, "Grüße")
    assert site.ledger.report()._replace(gateway_us=0, used_bytes=0) == (
        0,
        1,
        0,
        2**26,
        0,
        0,
        False,
        "452 mailbox full",
        m.OUTBOX_ITEMS_MAX,
    )
    assert site.operate("retry", "failed", "other") == {"changed": [identity], "unknown": ["other"]}
    site.tell(m.CLAIM, *site.poll().mail[0], "last")
    assert site.operate("retry", identity)["changed"] == [], "it is being sent"
    site.tell(m.DONE, identity)
    assert site.records == {}


def test_the_operator_sees_no_query_and_any_subject(site: Site) -> None:
    running = site.run()
    assert answer_to(running, m.Call("POST", HOOK + "x?key=secret")) is execution.ACCEPTED
    for subject in (b"\xff\x00", b"=?nothing?b?!?=", b"=?utf-16?b?ANg=?=", b"=?\x00?q?a?="):
        running.send_mail(MAIL._replace(data=b"Subject: " + subject + b"\r\n\r\n"))
    site.commit(site.ledger.finish(running, OK, False))
    listed = site.operate("list")
    assert (listed["waiting"], len(listed["items"]), "secret" in str(listed)) == (5, 5, False)
    site.tell(m.LIST, has_relay=False)
    assert site.ledger.report().lacks_relay


def test_a_full_outbox_refuses_mail_and_deferred_calls(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    assert not site.mail(MAIL._replace(data=bytes(m.ITEM_BYTES_MAX + 1)))
    monkeypatch.setattr(m, "OUTBOX_BYTES_MAX", 3000)
    monkeypatch.setattr(m, "OUTBOX_ITEMS_MAX", 3)
    assert [site.mail(MAIL._replace(data=bytes(size))) for size in (2000, 1000, 0)] == [True, False, True]
    running = site.run()
    assert [answer_to(running, m.Call("POST", HOOK)) for _ in "12"] == [execution.ACCEPTED, execution.OUTBOX_FULL]
