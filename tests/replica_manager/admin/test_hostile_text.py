"""Text from clients and replicas is inert."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from replica_manager.admin.hostile_text import masked_text, safe_text


@pytest.mark.parametrize(
    ("data", "shown"),
    [
        (b"\x1b]0;title\x07\r\n\t\x7f", r"\x1b]0;title\x07\r\n\t\x7f"),
        ("\x9b2J".encode(), r"\u009b2J"),
        (b"\x9b\xff\xc3", r"\x9b\xff\xc3"),
        ("a\u202eb\u200b\u2028\u3164\ufe0f\U000e0041", r"a\u202eb\u200b\u2028\u3164\ufe0f\U000e0041"),
        ("Grüße, 世界 <b>".encode(), "Grüße, 世界 <b>"),
    ],
)
def test_only_visible_characters_stay(data: bytes | str, shown: str) -> None:
    assert safe_text(data) == shown


def test_multiline_text_keeps_line_breaks_but_no_carriage_return() -> None:
    assert safe_text(b"a\r\nb\rc\n", multiline=True) == "a\nb\\rc\n"


@given(st.binary() | st.text())
def test_safe_text_is_printable_and_stays_the_same(data: bytes | str) -> None:
    text = safe_text(data)
    assert text.isprintable()
    assert safe_text(text) == text


def test_masked_text_is_also_escaped() -> None:
    assert masked_text("\x1b?token=abc") == r"\x1b?token=[masked]"
