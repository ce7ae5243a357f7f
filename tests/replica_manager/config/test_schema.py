"""The key of the protocol version, and the docstrings from which the configuration reference is generated."""

import ast
import inspect
import itertools
from pathlib import Path

import msgspec
import pytest

from replica_manager.config import schema
from replica_manager.config.findings import Finding
from replica_manager.config.loader import examine, load

HEAD = """[hypervisor]
driver = "subprocess"
isolation = "none"
[cell]
name = "shop"
"""
FIRST_LINE = HEAD.count("\n") + 1
SERVICE = '[service]\ncommand = ["env", "{channel}"]\n'


def write(directory: Path, cell: str, rest: str = "") -> Path:
    """Write a file that has `cell` at the end of [cell], from `FIRST_LINE` on, and `rest` at the end of [service]."""
    path = directory / "spare.toml"
    path.write_text(f"{HEAD}{cell}\n{SERVICE}{rest}\n")
    return path


def only_finding(path: Path) -> Finding:
    (finding,) = examine(path)[1].findings
    return finding


def test_the_applied_settings_have_the_key_that_release_0_5_0_reads(tmp_path: Path) -> None:
    stored = msgspec.to_builtins(load(write(tmp_path, "max_protocol_version = 6")).cell)
    assert stored["speak_at_most"] == 6
    assert "max_protocol_version" not in stored


def test_a_removed_key_gets_its_upgrade_step(tmp_path: Path) -> None:
    finding = only_finding(write(tmp_path, "speak_at_most = 2"))
    assert (finding.severity, finding.line) == ("error", FIRST_LINE)
    assert finding.suggestion == "rename it to `max_protocol_version`"


@pytest.mark.parametrize(("value", "words"), [("99", "expected an integer"), ("5", "below protocol version 6")])
def test_an_error_has_the_key_and_its_line(value: str, words: str, tmp_path: Path) -> None:
    finding = only_finding(write(tmp_path, f"max_protocol_version = {value}"))
    assert (finding.path, finding.line) == ("cell.max_protocol_version", FIRST_LINE)
    assert words in finding.message


def test_hints_name_the_key(tmp_path: Path) -> None:
    assert only_finding(write(tmp_path, "max_protocol_versio = 2")).suggestion == "did you mean `max_protocol_version`?"
    assert only_finding(write(tmp_path, "", "max_protocol_version = 2")).suggestion == "it belongs in [cell]"


def test_every_section_and_field_has_a_docstring() -> None:
    for section in ast.parse(inspect.getsource(schema)).body:
        if isinstance(section, ast.ClassDef):
            assert ast.get_docstring(section), section.name
            for node, following in itertools.pairwise([*section.body, None]):
                if isinstance(node, ast.AnnAssign):
                    assert isinstance(following, ast.Expr), f"{section.name}.{ast.unparse(node.target)}"
