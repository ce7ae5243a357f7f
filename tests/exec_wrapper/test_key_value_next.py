"""A version that changes its state format gives and takes the former one too, to the byte."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from exec_wrapper.adapter_contract import ContractViolation, check_adapter, check_upgrade
from exec_wrapper.examples import key_value, key_value_next
from exec_wrapper.examples import key_value_commands as commands
from exec_wrapper.examples.key_value import KeyValueAdapter
from exec_wrapper.examples.key_value_next import KeyValueNextAdapter
from exec_wrapper.service_adapter import Outcome, RequestContext, SequencedUpdate

REQUESTS = [commands.encode_set(b"key %d" % number, b"v" * (number * 300)) for number in range(9)]
REQUESTS += [commands.encode_get(b"key 3"), commands.encode_append(b"key 4", b"more"), commands.encode_delete(b"key 5")]


def test_it_keeps_the_adapter_contract_in_its_own_format(tmp_path: Path) -> None:
    check_adapter(lambda: key_value_next.create_adapter([]), REQUESTS)
    check_adapter(lambda: key_value_next.create_adapter(["--snapshot", "blocking"]), REQUESTS)


def test_it_can_take_the_place_of_the_former_version() -> None:
    check_upgrade(lambda: key_value.create_adapter([]), lambda: key_value_next.create_adapter([]), REQUESTS)


def test_a_state_of_its_own_format_that_is_none_is_refused() -> None:
    adapter = KeyValueNextAdapter()
    for content in (b"", b"key-value", key_value_next.HEAD + commands.encode_field(b"key alone")):
        with pytest.raises(ValueError, match="state"):
            adapter.set_state(1, 2, iter([content]))


class RepliesOtherwise(KeyValueNextAdapter):
    """Says more than the former version."""

    def execute(self, request: bytes, context: RequestContext) -> Outcome:
        outcome = super().execute(request, context)
        return outcome._replace(reply=outcome.reply + b"!")


class UpdatesOtherwise(KeyValueNextAdapter):
    """Tells sleepers what the former version does not understand."""

    def execute(self, request: bytes, context: RequestContext) -> Outcome:
        outcome = super().execute(request, context)
        return outcome._replace(update=outcome.update and outcome.update + commands.encode_field(b""))


class ForgetsTheFormerFormat(KeyValueNextAdapter):
    """Gives its own format whatever it is asked for."""

    def take_state(self, point: int, state_format: int, part_bytes_max: int) -> Iterator[bytes]:
        return super().take_state(point, 2, part_bytes_max)


class LosesInConversion(KeyValueNextAdapter):
    """Drops what a former state holds."""

    def set_state(self, point: int, state_format: int, parts: Iterator[bytes]) -> None:
        content = b"".join(parts)
        super().set_state(point, state_format, iter([content if state_format == 2 else b""]))


class LosesAnUpdate(KeyValueNextAdapter):
    """Cannot apply what the former version tells it."""

    def apply_updates(self, updates: list[SequencedUpdate], up_to: int) -> None:  # type: ignore[override]
        super().apply_updates(list(updates)[1:], up_to)


@pytest.mark.parametrize(
    ("wrong", "rule"),
    [
        (RepliesOtherwise, "replies to"),
        (UpdatesOtherwise, "updates of"),
        (ForgetsTheFormerFormat, "different states in the previous format"),
        (LosesInConversion, "a state in the previous format changed"),
        (LosesAnUpdate, "applied updates of the previous version"),
    ],
)
def test_a_version_that_cannot_take_its_place_is_found(wrong: type[KeyValueNextAdapter], rule: str) -> None:
    with pytest.raises(ContractViolation, match=rule):
        check_upgrade(KeyValueAdapter, wrong, REQUESTS)


def test_a_version_with_an_older_format_is_no_upgrade() -> None:
    with pytest.raises(ContractViolation, match="cannot replace format"):
        check_upgrade(KeyValueNextAdapter, KeyValueAdapter, REQUESTS)
