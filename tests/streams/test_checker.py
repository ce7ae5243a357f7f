"""The checker of streams finds each kind of fault."""

import pytest

from tests.streams.checker import faults_in
from tests.streams.clients import Connection

LINES = ["a", "b", "c", "d"]


def test_prefixes_pass() -> None:
    assert faults_in(LINES, [Connection("", 1, received=["b", "c"], sent=["a", "d", "late"])], ["b"]) == []


@pytest.mark.parametrize("received", [["b", "d"], ["c", "b"], ["b", "b"], ["b", "x"], ["c"], ["b", "c", "d", "e"]])
def test_wrong_output_is_found(received: list[str]) -> None:
    assert faults_in(LINES, [Connection("", 1, received=received)], [])


@pytest.mark.parametrize("sent", [["b", "a"], ["a", "lost", "c"]])
def test_wrong_input_is_found(sent: list[str]) -> None:
    assert faults_in(LINES, [Connection("", 0, sent=sent)], [])


def test_a_lost_and_a_repeated_message_are_found() -> None:
    assert faults_in(["a", "a"], [], ["b"]) == ["repeated: a", "lost: b"]
