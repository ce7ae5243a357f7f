"""The pings of a check, its pace, and its reports."""

import errno
from itertools import count

import pytest

from exec_wrapper.protocol import wire
from exec_wrapper.protocol.wire import SCRUB_START_TOKEN, SCRUB_STEP_TOKEN, Ping, Pong, ScrubReport
from exec_wrapper.scrub.steps import BUSY, BUSY_S_MAX, Damage, Query, Scrubber, confirm
from tests.exec_wrapper.conversation import execute, greeted
from tests.exec_wrapper.recording_adapter import RecordingAdapter


class CheckedAdapter(RecordingAdapter):
    error: Exception | None = None

    def check_disk(self):
        yield 7
        if self.error:
            raise self.error


def result_of(conversation) -> ScrubReport:
    token = SCRUB_START_TOKEN
    while True:
        notice, pong = conversation.say(Ping(token))
        assert (notice.kind, pong) == (wire.SCRUB, Pong(token))
        if (report := ScrubReport.parse(notice.text)).state != wire.SCRUB_RUNNING:
            return report
        token = SCRUB_STEP_TOKEN


def test_an_adapter_without_a_check_answers_like_an_earlier_wrapper():
    assert greeted().say(Ping(SCRUB_START_TOKEN)) == [Pong(SCRUB_START_TOKEN)]


def test_each_start_checks_again_and_no_result_stops_the_domain():
    conversation = greeted(adapter := CheckedAdapter())
    assert result_of(conversation) == ScrubReport("clean", 7)
    adapter.error = Damage("a\nfile")
    assert result_of(conversation) == ScrubReport("damaged", 7, text="a?file")
    adapter.error = KeyError(1)
    assert result_of(conversation) == ScrubReport("failed", 7, text="KeyError: 1")
    assert conversation.say(execute(1))[0].sequence == 1


def test_nothing_is_checked_while_a_snapshot_is_loaded():
    answers = greeted(CheckedAdapter()).say(wire.SetState(5, 1), Ping(SCRUB_START_TOKEN), wire.SetPart(0, True, b""))
    assert ScrubReport.parse(answers[0].text)[:2] == ("running", 0)


def test_a_step_ends_early_and_asks_for_a_pause_in_proportion():
    now_s = [0.0]

    def endless():
        while True:
            now_s[0] += 1 / 256
            yield 1

    scrubber = Scrubber(endless, lambda: now_s[0])
    scrubber.step(is_idle=True)
    assert scrubber.report == ScrubReport("running", 2, 148)


@pytest.mark.parametrize(("is_idle", "runs", "text"), [(True, [1], ""), (False, [], BUSY.text)])
def test_a_query_waits_for_an_idle_service_but_not_forever(is_idle, runs, text):
    now_s, ran = [0.0], []
    scrubber = Scrubber(lambda: iter([Query(lambda: ran.append(1))]), lambda: now_s[0])
    scrubber.step(is_idle=False)
    assert (scrubber.report.state, ran) == ("running", [])
    now_s[0] = BUSY_S_MAX
    scrubber.step(is_idle)
    assert (scrubber.report, ran) == (ScrubReport("clean", text=text), runs)


def test_only_a_fault_that_stays_the_same_is_damage():
    assert len(list(confirm(iter([b"torn", b"torn", None]).__next__, "page"))) == 2
    assert len(list(confirm(count().__next__, "page"))) == 1
    with pytest.raises(Damage, match="page"):
        list(confirm(lambda: b"wrong", "page"))


@pytest.mark.parametrize(
    "text", ["", "[]", "{}", "[" * 1024, '{"state": []}', '{"state": "clean", "pause_ms": -1}', '{"state": "ok"}']
)
def test_a_malformed_report_is_a_failed_check(text):
    assert ScrubReport.parse(text).state == "failed"


@pytest.mark.parametrize(
    ("number", "state"),
    [(errno.EIO, "damaged"), (errno.EBADMSG, "damaged"), (errno.EUCLEAN, "damaged"), (errno.EMFILE, "failed")],
)
def test_an_unreadable_directory_or_inode_is_damage(number, state):
    conversation = greeted(adapter := CheckedAdapter())
    adapter.error = OSError(number, "unreadable", "/data/base")
    report = result_of(conversation)
    assert (report.state, "/data/base" in report.text) == (state, True)
