"""What the manual of the previous release shows its users still exists, unless an upgrade step names it.

Additions are fine, unless they are required. A recording is never made again.
"""

from collections.abc import Callable
from pathlib import Path

import pytest

from tests.docs.pages import ROOT
from tests.upgrade.json_keys import image_keys, key_paths
from tests.upgrade.recordings import RELEASES, content
from tests.upgrade.shown import Parameters, code_words, incompatibility, key_word, parameters_of, resolve
from tests.upgrade.vocabulary import required_inputs, vocabulary

PREVIOUS, RELEASE = max(RELEASES), "0.5.0"
SHOWN = content(PREVIOUS, "shown")
ADVICE = "restore these, or name them in the changelog's table of what was removed or changed"


def upgrade_steps() -> str:
    """Return the changelog's table of what was removed or changed since the previous release."""
    newer, heading, _ = (ROOT / "CHANGELOG.md").read_text().partition(f"\n## {RELEASE}")
    assert heading
    return newer.partition("\n### Removed or changed\n")[2].partition("\n#")[0]


def without_step(gone: set[str], steps: str) -> list[str]:
    """Return the words that `steps` does not name. The step for a command or a class covers its flags or members."""
    outermost = [word for word in gone if not any(word.startswith((f"{one} ", f"{one}.")) for one in gone)]
    return sorted(word for word in outermost if key_word(word) not in code_words(steps))


def breakage(name: str, before: Parameters | None) -> str:
    try:
        value = resolve(name)
    except ImportError, AttributeError:
        return "is gone"
    return "" if before is None else incompatibility(before, parameters_of(value))


@pytest.mark.slow
def test_python_names_exist_and_accept_the_same_calls() -> None:
    broken = {name: reason for name, before in SHOWN["python"].items() if (reason := breakage(name, before))}
    assert {name: broken[name] for name in without_step(set(broken), upgrade_steps())} == {}, ADVICE


@pytest.mark.slow
@pytest.mark.parametrize("kind", SHOWN["words"])
def test_commands_flags_keys_events_and_metrics_exist(kind: str) -> None:
    assert SHOWN["words"][kind]
    assert without_step(set(SHOWN["words"][kind]) - set(vocabulary()[kind]), upgrade_steps()) == [], ADVICE


def test_no_command_or_section_requires_more() -> None:
    today = required_inputs()
    more = {place: set(today.get(place, ())) - set(names) for place, names in SHOWN["required"].items()}
    assert {place: names for place, names in more.items() if names} == {}


def test_image_commands_print_the_same_json_keys(tmp_path: Path) -> None:
    """The keys of the other commands need a cell; see `test_stored`."""
    assert set(content(PREVIOUS, "interface")["image keys"]) - image_keys(tmp_path) == set()


def test_the_recording_has_what_the_manual_shows_and_no_more() -> None:
    assert {"spare server run --bootstrap", "spare cell supervise"} <= set(SHOWN["words"]["commands"])
    assert {"spare cell keep", "spare deploy --role-step"}.isdisjoint(SHOWN["words"]["commands"])
    assert "replica_manager.client.failover_client:FailoverClient.open_session" in SHOWN["python"]
    assert "replica_manager.core.manager:ManagerCore" not in SHOWN["python"]


def test_a_step_covers_what_it_names_in_code_and_everything_below_that() -> None:
    gone = {
        "spare old",
        "spare old --flag",
        "spare kept --first",
        "spare kept --second",
        "module:Old",
        "module:Old.run",
    }
    assert without_step(gone, "| `spare old`, `--first` and --second | Use `New` |") == [
        "module:Old",
        "spare kept --second",
    ]


def test_a_missing_module_or_member_is_named() -> None:
    names = ("agreement.missing:Node", "agreement.paxos.node:Node.missing", "agreement.paxos.node:Node")
    assert [breakage(name, None) for name in names] == ["is gone", "is gone", ""]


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


def test_key_paths_ignore_list_positions_and_the_names_of_domains() -> None:
    document = {"rows": [{"a": 1}, {"b": {"s0.g12": {"c": None}}}]}
    assert list(key_paths(document)) == [".rows", ".rows[].a", ".rows[].b", ".rows[].b.*", ".rows[].b.*.c"]
