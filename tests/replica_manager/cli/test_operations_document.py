"""`docs/operations.md` names every command, exit code and metric, and none that there is not."""

import ast
import re
from pathlib import Path

import click

from replica_manager.cli.exit_codes import ExitCode
from replica_manager.cli.root import spare
from replica_manager.server.control.metrics import new_registry, render
from tests.replica_manager.server.control.test_metrics import STATUS

DOCUMENT = (Path(__file__).parents[3] / "docs" / "operations.md").read_text()


def section(heading: str) -> str:
    """Return the text below a heading."""
    return re.split(r"\n#+ ", DOCUMENT.split(f" {heading}\n", 1)[1], maxsplit=1)[0]


def test_every_command_stands_in_the_document() -> None:
    """Groups with each of their verbs."""
    context = click.Context(spare)
    text = section("Commands")
    for name in spare.list_commands(context):
        command = spare.get_command(context, name)
        verbs = list(command.commands) if isinstance(command, click.Group) else []
        assert name in text
        for verb in verbs:
            assert re.search(rf"`spare {name} .*\b{verb}\b|`spare {name} [^|]*`{verb}`", text), f"spare {name} {verb}"


def test_every_exit_code_stands_in_the_document() -> None:
    """Scripts are written from this table."""
    codes = {int(number) for number in re.findall(r"^\| (\d+) \|", section("Commands"), re.MULTILINE)}
    assert codes == {int(code) for code in ExitCode}


def test_every_metric_stands_in_the_document_and_no_other() -> None:
    """Dashboards are written from this table."""
    scrape = render(new_registry(lambda: {**STATUS, "counters": {"log_write_ms_p50": 2.0}})).decode()
    measured = set(re.findall(r"^(spare_\w+)", scrape, re.MULTILINE))
    documented = set(re.findall(r"`(spare_[a-z0-9_]+)", section("Metrics and health").split("Worth an alarm")[0]))
    assert documented - measured == set()
    assert measured - documented == set()


RECORDERS = {
    "record",
    "_record",
    "report",
    "_report",
    "NamedEvent",
    "_event",
    "on_domain_event",
    "on_event",
    "_on_event",
}
"""Calls whose first argument is the kind of an event, or a sentence that is none."""


def kinds_in(node: ast.expr) -> set[str]:
    """Return the kinds that an argument can be."""
    if isinstance(node, ast.IfExp):
        return kinds_in(node.body) | kinds_in(node.orelse)
    is_kind = isinstance(node, ast.Constant) and re.fullmatch(r"[a-z]+(_[a-z]+)*", str(node.value))
    return {str(node.value)} if is_kind else set()


def test_every_kind_of_event_stands_in_the_document() -> None:
    """Whoever reads `spare events` at night looks here."""
    package = Path(__file__).parents[3] / "replica_manager"
    calls = [
        node
        for file in package.rglob("*.py")
        for node in ast.walk(ast.parse(file.read_text()))
        if isinstance(node, ast.Call) and node.args
    ]
    names = {"Name": "id", "Attribute": "attr"}
    recorded = {
        kind
        for call in calls
        if getattr(call.func, names.get(type(call.func).__name__, ""), "") in RECORDERS
        for kind in kinds_in(call.args[0])
    }
    documented = set(re.findall(r"`([a-z_]+)`", section("Events")))
    assert len(recorded) > 50
    assert recorded - documented == set()
