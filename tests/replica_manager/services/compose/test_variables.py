"""Values in `.env` files."""

from replica_manager.services.compose.variables import parse_variables


def test_octal_escapes_count_only_in_double_quotes():
    text = r"""
A="\0101-\\0101-\101"
B='\0101'
C=\0101
"""
    assert parse_variables(text, {}, {}, lambda *_: None) == {"A": r"A-\0101-\101", "B": r"\0101", "C": r"\0101"}
