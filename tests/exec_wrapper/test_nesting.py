"""What replicas decide about a nested document does not depend on how much stack their Python has."""

import pytest

from exec_wrapper.adapters.workers.layouts import has_expired
from exec_wrapper.protocol.operator_requests import PREFIX, decode_operator_request


def nested(levels: int) -> bytes:
    return b"[" * levels + b"]" * levels


@pytest.mark.parametrize("levels", [1, 2000, 1_000_000])
@pytest.mark.parametrize("form", [b'["job", "a", {"b": %s}]', b'{"job": %s}', b'["job", "a", [%s]]', b'[%s, "a"]'])
def test_a_nested_request_of_an_operator_is_malformed(form: bytes, levels: int) -> None:
    assert decode_operator_request(PREFIX + b"\r\n" + form % nested(levels)) is None


@pytest.mark.parametrize(
    ("body", "is_read"),
    [(nested(499), True), (nested(500), False), (nested(100_000), False), (b'"\\"%s"' % (b"[" * 5000), True)],
    ids=["at the limit", "beyond it", "beyond any stack", "in a string"],
)
def test_a_job_is_read_up_to_a_fixed_depth(body: bytes, is_read: bool) -> None:
    assert has_expired(b'{"headers": {"expires": "2001-01-01"}, "body": %s}' % body, 2 * 10**15) == is_read
