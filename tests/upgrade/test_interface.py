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
PROMISED_OF_BENCHMARKS = {
    "benchmarks.chaos.disk_faults:cut_off",
    "benchmarks.chaos.disk_faults:fill",
    "benchmarks.chaos.disk_faults:plug_in_again",
    "benchmarks.null_cell:measured_cell",
}
"""Release 0.1.0 did not install `benchmarks`. Its manual offered these names."""
NEVER_PRINTED = {"report keys: fresh", "report keys: yes", "report keys: role"}
"""The recordings took every dictionary for a report. These keys were arguments in `spare restore`, and a local table
of the demo."""


@pytest.mark.needs("module:libvirt")
@releases
def test_python_names_exist_and_accept_the_same_calls(version: int) -> None:
    recorded = content(version, "interface")["python"]
    promised = set(recorded)
    if version == 2:
        promised = {name for name in recorded if not name.startswith("benchmarks")} | PROMISED_OF_BENCHMARKS
    broken = broken_names({name: recorded[name] for name in sorted(promised)})
    assert not broken, "\n".join(broken)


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


def test_a_missing_module_or_member_is_named() -> None:
    names = ["agreement.missing:Node", "agreement.node:Node.missing"]
    assert broken_names(dict.fromkeys(names)) == [f"{name} is gone" for name in names]


def test_only_listed_names_keep_their_signatures_and_members() -> None:
    client = "replica_manager.client.failover_client:FailoverClient"
    core = "replica_manager.core.manager:ManagerCore"
    public = (client, f"{client}.open_session", "exec_wrapper.main:run", "agreement.paxos.acceptor:Acceptor")
    recorded = dict.fromkeys((core, f"{core}.submit", f"{core}.missing", *public), parameters_of(lambda former: None))
    assert broken_names(recorded) == [f"{name}: parameter former is gone" for name in public]


def test_the_classes_and_functions_of_shown_modules_and_the_constants_of_listed_ones_must_exist() -> None:
    shown, internal = "replica_manager.client.voting_client", "replica_manager.core.manager:Missing"
    names = [f"{shown}:Missing", f"{shown}:missing", "exec_wrapper.examples.key_value:MISSING"]
    assert broken_names(dict.fromkeys([*names, f"{shown}:MISSING", internal])) == [f"{name} is gone" for name in names]


def test_key_paths_ignore_list_positions_and_the_names_of_domains() -> None:
    document = {"rows": [{"a": 1}, {"b": {"s0.g12": {"c": None}}}]}
    assert list(key_paths(document)) == [".rows", ".rows[].a", ".rows[].b", ".rows[].b.*", ".rows[].b.*.c"]
