"""Limits are checked before a parser runs, and what is quoted or commented out does not count."""

import tomllib
from pathlib import Path

import msgspec
import pytest

from images.containers.configuration import parse_configuration
from images.errors import ImageError
from images.input_limits import TooComplex, load_json, load_toml, read_limited
from images.npm import read_lock

DEEP = "[" * 600


@pytest.mark.parametrize(
    ("line", "words"),
    [
        ("a." * 16 + "a = 1", "nested more than 16"),
        ("[" + '"a" . ' * 16 + "a]", "nested more than 16"),
        ("a = " + "{a = " * 17, "nested more than 16"),
        (f'a = ["""x"""", \'\'\'y\'\'\'\'\', "\\\\", {DEEP}', "nested more than 16"),
        ("a = " + "9" * 101, "more than 100 digits"),
        ("a = 0x" + "f" * 101, "more than 100 digits"),
        ("a = 0o" + "7" * 101, "more than 100 digits"),
        ("a = 0b" + "1" * 101, "more than 100 digits"),
        ("a = [" + "1," * 20_000 + "]", "more than 20000 keys"),
    ],
    ids=range(9),
)
def test_toml_beyond_a_limit_is_refused_with_its_line(line, words):
    with pytest.raises(TooComplex, match=words) as caught:
        load_toml(f"first = 1\n{line}")
    assert caught.value.line == 2


def test_toml_within_the_limits_is_read():
    text = f'a = "\\"{DEEP}" # {DEEP}\nb = \'{"." * 99}\'\nc = """\n""{DEEP}"""\nd = \'\'\'\n\'{DEEP}\'\'\'\n'
    text += f"{'e.' * 15}e = {'[' * 16}{'1.5,' * 99}{'9' * 100}{']' * 16}"
    assert load_toml(text) == tomllib.loads(text)


def test_json_is_limited_in_depth_outside_its_strings():
    assert load_json(b'["\\"%b"]' % DEEP.encode(), list[str]) == [f'"{DEEP}']
    assert load_json(b"[" * 100 + b"]" * 100, list)
    with pytest.raises(msgspec.DecodeError, match="more than 100 levels"):
        load_json(b"[" * 101 + b"]" * 101, list)


@pytest.mark.parametrize("read", [read_lock, parse_configuration])
def test_a_deep_document_is_an_error_of_its_file(read):
    with pytest.raises(ImageError, match="more than 100 levels"):
        read(b'{"unknown": ' + b"[" * 100_000)


def test_a_file_without_an_end_is_refused():
    with pytest.raises(OSError, match="larger than 1 MiB"):
        read_limited(Path("/dev/zero"))
