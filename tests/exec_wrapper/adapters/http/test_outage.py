"""Which runs of errors are an outage."""

import pytest

from exec_wrapper.adapters.http.outage import ERRORS_MIN, Outage
from exec_wrapper.protocol.operator_requests import JOB, OperatorRequest
from tests.exec_wrapper.adapters.http.conftest import get


def after(replies):
    outage = Outage(["/health"])
    for target, status in replies:
        outage.count(get(target) if isinstance(target, str) else target, status)
    return outage.is_open


@pytest.mark.parametrize(
    ("first", "repeated"),
    [
        ([], [("/", 502)]),
        ([], [("/health", 503)]),
        ([("/api", 200)], [("/api", 500)]),
        ([("/a", 500)], [("/b", 500)]),
        ([], [("/", 502), ("/missing", 404), (OperatorRequest(JOB, "expiry").encode(), 200), (b"", 200)]),
    ],
)
def test_only_errors_are_an_outage_until_one_reply_is_good(first, repeated):
    assert not after(first + repeated * (ERRORS_MIN - 2))
    assert after(first + repeated * ERRORS_MIN)
    assert not after([*first, *repeated * ERRORS_MIN, ("/other", 302), *repeated])


@pytest.mark.parametrize(
    "repeated", [[("/broken", 500)], [("/", 501)], [("/", 404)], [("/a", 500), ("/b", 500)] * 9 + [("/", 200)]]
)
def test_a_client_that_provokes_errors_causes_no_outage(repeated):
    assert not after([("/", 200), *repeated * 100])
