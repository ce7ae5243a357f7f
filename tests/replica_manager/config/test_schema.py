"""Keys with two spellings, and the docstrings from which the configuration reference is generated."""

import ast
import inspect
import itertools
from pathlib import Path

import msgspec
import pytest

from replica_manager.config import schema
from replica_manager.config.findings import Finding
from replica_manager.config.loader import examine, load
from replica_manager.config.schema import CellSection

HEAD = """[hypervisor]
driver = "subprocess"
isolation = "none"
[cell]
name = "shop"
"""
FIRST_LINE = HEAD.count("\n") + 1
SERVICE = '[service]\ncommand = ["env", "{channel}"]\n'
each_spelling = pytest.mark.parametrize("key", ["max_protocol_version", "speak_at_most"])


def write(directory: Path, cell: str, rest: str = "") -> Path:
    """Write a file that has `cell` at the end of [cell], from `FIRST_LINE` on, and `rest` at the end of [service]."""
    path = directory / "spare.toml"
    path.write_text(f"{HEAD}{cell}\n{SERVICE}{rest}\n")
    return path


def only_finding(path: Path) -> Finding:
    (finding,) = examine(path)[1].findings
    return finding


@each_spelling
def test_either_spelling_sets_the_field(key: str, tmp_path: Path) -> None:
    assert load(write(tmp_path, f"{key} = 2")).cell.speak_at_most == 2


def test_the_constructor_and_the_stored_configuration_keep_the_old_name() -> None:
    """Release 0.1.0 rejects a `cell.json` with an unknown key."""
    stored = msgspec.to_builtins(CellSection(name="shop", speak_at_most=1))
    assert stored["speak_at_most"] == 1
    assert "max_protocol_version" not in stored


def test_both_spellings_together_are_one_error_that_names_both(tmp_path: Path) -> None:
    path = write(tmp_path, "max_protocol_version = 1\nspeak_at_most = 1", 'determinism = "best-effort"')
    finding = only_finding(path)
    assert (finding.severity, finding.line) == ("error", FIRST_LINE + 1)
    assert "`max_protocol_version` and `speak_at_most`" in finding.message


@each_spelling
@pytest.mark.parametrize(("value", "words"), [("99", "expected an integer"), ("1", "needs protocol version")])
def test_an_error_has_the_spelling_and_line_of_the_file(key: str, value: str, words: str, tmp_path: Path) -> None:
    finding = only_finding(write(tmp_path, f"{key} = {value}", 'determinism = "best-effort"'))
    assert (finding.path, finding.line) == (f"cell.{key}", FIRST_LINE)
    assert words in finding.message


@each_spelling
def test_a_warning_about_another_key_has_the_spelling_of_the_file(key: str, tmp_path: Path) -> None:
    finding = only_finding(write(tmp_path, f"{key} = 2", "[limits]\nrequest_bytes_max = 9000000"))
    assert f"while {key} = 2" in finding.message


@each_spelling
def test_hints_know_both_spellings(key: str, tmp_path: Path) -> None:
    assert only_finding(write(tmp_path, f"{key[:-1]} = 2")).suggestion == f"did you mean `{key}`?"
    assert only_finding(write(tmp_path, "", f"{key} = 2")).suggestion == "it belongs in [cell]"
    assert only_finding(write(tmp_path, f"{key} = 02")).suggestion.startswith("write a plain number")


def test_every_section_and_field_has_a_docstring() -> None:
    for section in ast.parse(inspect.getsource(schema)).body:
        if isinstance(section, ast.ClassDef):
            assert ast.get_docstring(section), section.name
            for node, following in itertools.pairwise([*section.body, None]):
                if isinstance(node, ast.AnnAssign):
                    assert isinstance(following, ast.Expr), f"{section.name}.{ast.unparse(node.target)}"
