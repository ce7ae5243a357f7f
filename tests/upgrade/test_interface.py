"""Nothing that a release offered to its users has disappeared.  Additions are fine, unless they are required.

If a test fails here, restore the name.  A recording is never made again.
"""

from collections.abc import Callable
from pathlib import Path

import pytest

from tests.upgrade.json_keys import image_keys, key_paths
from tests.upgrade.python_names import broken_names, incompatibility, parameters_of
from tests.upgrade.recordings import RELEASES, content
from tests.upgrade.vocabulary import required_inputs, vocabulary

releases = pytest.mark.parametrize("version", RELEASES)
NEVER_PRINTED = {"report keys: fresh", "report keys: yes", "report keys: role"}
"""The recordings took every dictionary for a report. These keys were arguments in `spare restore`, and a local table
of the demo."""


@pytest.mark.slow
@releases
def test_commands_flags_configuration_keys_events_and_metrics_exist(version: int) -> None:
    recorded, today = content(version, "interface")["words"], vocabulary()
    assert all(recorded.values())
    gone = {f"{kind}: {word}" for kind, words in recorded.items() for word in set(words) - set(today[kind])}
    assert gone - NEVER_PRINTED == set()


@releases
def test_no_command_or_section_requires_more(version: int) -> None:
    recorded, today = content(version, "interface")["required"], required_inputs()
    assert [f"{place}: {name}" for place, names in recorded.items() for name in set(today[place]) - set(names)] == []


@releases
def test_image_commands_print_the_same_json_keys(version: int, tmp_path: Path) -> None:
    """The keys of the other commands need a cell; see `test_stored`."""
    assert set(content(version, "interface")["image keys"]) - image_keys(tmp_path) == set()


@pytest.mark.parametrize(
    ("now", "reason"),
    [
        (lambda a, b=1, *, c=2: None, ""),
        (lambda a=0, b=1, d=3, c=2, **more: None, ""),
        (lambda a, renamed=1, *, c=2: None, "parameter b is gone"),
        (lambda a, d=3, b=1, *, c=2: None, "parameter b has moved"),
        (lambda a, *, b=1, c=2: None, "parameter b has moved"),
        (lambda a, b, *, c=2: None, "parameter b has lost its default"),
        (lambda a, b=1, *, c=2, d: None, "new parameter d has no default"),
    ],
)
def test_an_incompatible_signature_is_named(now: Callable[..., None], reason: str) -> None:
    before = parameters_of(lambda a, b=1, *, c=2: None)
    assert before is not None
    assert incompatibility(before, parameters_of(now)) == reason


def test_the_classes_and_functions_of_shown_modules_and_the_constants_of_listed_ones_must_exist() -> None:
    shown, internal = "replica_manager.client.voting_client", "replica_manager.core.manager:Missing"
    names = [f"{shown}:Missing", f"{shown}:missing", "exec_wrapper.examples.key_value:MISSING"]
    assert broken_names(dict.fromkeys([*names, f"{shown}:MISSING", internal])) == [f"{name} is gone" for name in names]


def test_key_paths_ignore_list_positions_and_the_names_of_domains() -> None:
    document = {"rows": [{"a": 1}, {"b": {"s0.g12": {"c": None}}}]}
    assert list(key_paths(document)) == [".rows", ".rows[].a", ".rows[].b", ".rows[].b.*", ".rows[].b.*.c"]
