"""The generated reference pages are current, and cover everything that the code offers."""

import ast
import re
from pathlib import Path

import click
import msgspec
import pytest

from docs.generate import REFERENCE, pages
from replica_manager.cli.root import spare
from replica_manager.protocol.status import Status
from replica_manager.records.events.catalog import EVENT_KINDS
from replica_manager.server.control.metrics import new_registry, render
from tests.docs.pages import TOP, sections
from tests.replica_manager.server.control.sample_status import STATUS


def page(name: str) -> str:
    return (REFERENCE / f"{name}.md").read_text()


def test_the_committed_pages_are_current() -> None:
    stale = [path.name for path, text in pages().items() if path.read_text() != text]
    assert stale == [], "run `make docs`"


@pytest.mark.parametrize("heading", list(sections()))
def test_every_key_is_documented_with_its_default_and_no_other(heading: str) -> None:
    text = page("configuration").split(f"## {heading.replace(TOP, 'Top level')}\n")[1].split("\n## ")[0]
    rows = re.findall(r"(?m)^- `(\w+)(?: = (.+?))?`.*?: (.+)", text)
    fields = sections()[heading]
    assert [key for key, _, _ in rows] == [field.name for field in fields]
    for (_, default, meaning), field in zip(rows, fields, strict=True):
        wanted = field.default_factory() if callable(field.default_factory) else field.default
        assert msgspec.json.decode(default or "null") == (None if field.required else wanted)
        assert len(meaning) > 10


def test_every_command_is_documented() -> None:
    context = click.Context(spare)
    for name in spare.list_commands(context):
        command = spare.get_command(context, name)
        is_group = isinstance(command, click.Group)
        for verb in [f" {one.name}" for one in command.commands.values() if not one.hidden] if is_group else [""]:
            assert re.search(f"`spare {name}{verb}[ `]", page("commands")), f"spare {name}{verb}"


def test_every_metric_is_documented_and_no_other() -> None:
    scrape = render(new_registry(lambda: Status.parse({**STATUS, "counters": {"log_write_ms_p50": 2.0}}))).decode()
    assert set(re.findall(r"(?m)^- `(\w+)", page("metrics"))) == set(re.findall(r"(?m)^# TYPE (\w+)", scrape))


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
"""Functions whose first argument is the kind of an event, or a message."""


def kinds_in(node: ast.expr) -> set[str]:
    """Return the kinds that an argument can be."""
    if isinstance(node, ast.IfExp):
        return kinds_in(node.body) | kinds_in(node.orelse)
    is_kind = isinstance(node, ast.Constant) and re.fullmatch(r"[a-z]+(_[a-z]+)*", str(node.value))
    return {str(node.value)} if is_kind else set()


@pytest.mark.slow
def test_every_kind_of_event_is_documented() -> None:
    package = Path(__file__).parents[2] / "replica_manager"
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
    documented = set(re.findall(r"\w+", " ".join(re.findall(r"(?m)^- (.*?): ", page("events")))))
    assert documented == EVENT_KINDS
    assert len(recorded) > 50
    assert recorded - documented == set()
