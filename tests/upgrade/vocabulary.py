"""The words that scripts, files and dashboards use: commands, flags, keys, routes, event kinds and metric names."""

import ast
import functools
import re
from collections.abc import Iterator
from typing import get_args

import click
import msgspec
from fastapi import FastAPI

from images.services import schema as service_schema
from replica_manager.api.app import router
from replica_manager.cli.exit_codes import ExitCode
from replica_manager.cli.root import spare
from replica_manager.config.decode import describe_type
from replica_manager.core.cell import state_points
from replica_manager.protocol.status import Status
from replica_manager.records.events import catalog
from replica_manager.records.events.alarms import ALARM_KINDS
from replica_manager.server.control.metrics import new_registry, render
from replica_manager.server.peers.interface import PeerEvent, named
from tests.docs.pages import ROOT, sections
from tests.replica_manager.server.control.sample_status import STATUS


@functools.cache
def vocabulary() -> dict[str, list[str]]:
    """Return the sorted words of each kind."""
    texts = {node.value for node in _nodes("replica_manager", "exec_wrapper") if isinstance(node, ast.Constant)}
    words = {
        "commands": _commands(spare, "spare"),
        "exit codes": (f"{code.name} {code.value}" for code in ExitCode),
        "environment": (text for text in texts if isinstance(text, str) and re.fullmatch("SPARE_[A-Z_]+", text)),
        "configuration": _configuration(),
        "service description": _service_description(),
        "api": _api(),
        "alerts": re.findall(r"alert: (\w+)", (ROOT / "packaging/monitoring/rules.yml").read_text()),
        "units": (path.name for path in (ROOT / "packaging/systemd").iterdir()),
        "events": (texts | _composed_event_kinds()) & catalog.EVENT_KINDS,
        "alarms": ALARM_KINDS,
        "metrics": metric_names(render(new_registry(lambda: Status.parse(STATUS))).decode()),
    }
    return {kind: sorted(set(found)) for kind, found in words.items()}


def required_inputs() -> dict[str, list[str]]:
    """Return the parameters that each command requires, and the keys that each configuration section requires."""
    commands = {path: [one.name for one in command.params if one.required] for path, command in _walk(spare, "spare")}
    return commands | {name: [one.name for one in fields if one.required] for name, fields in sections().items()}


def metric_names(scrape: str) -> Iterator[str]:
    """Yield `name` and `name{label}` of every sample in a Prometheus text."""
    for name, labels in re.findall(r"(?m)^(\w+)(\{.*\})? ", scrape):
        yield name
        yield from (f"{name}{{{label}}}" for label in re.findall(r'(\w+)="', labels))


def _composed_event_kinds() -> set[str]:
    """Return the kinds that the code emits without spelling them out."""
    points = (state_points.RECOVERY, state_points.CHECKPOINT, state_points.EXPORT, state_points.SCRUB)
    peers = (event(*event.__dataclass_fields__) for event in get_args(PeerEvent))
    return {f"{kind}_ordered" for kind in points} | {named(event)[0] for event in peers}


def _walk(command: click.Command, path: str) -> Iterator[tuple[str, click.Command]]:
    yield path, command
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            yield from _walk(command.get_command(context, name), f"{path} {name}")


def _commands(root: click.Command, name: str) -> Iterator[str]:
    for path, command in _walk(root, name):
        yield path
        arguments = [one for one in command.params if isinstance(one, click.Argument)]
        for one in command.params:
            spellings = (
                [f"<argument {arguments.index(one) + 1}>"] if one in arguments else one.opts + one.secondary_opts
            )
            for spelling in spellings:
                yield f"{path} {spelling}"
                yield from (f"{path} {spelling} {choice}" for choice in getattr(one.type, "choices", ()))


def _configuration() -> Iterator[str]:
    for heading, fields in sections().items():
        for field in fields:
            yield f"{heading} {field.name}"
            yield from (f"{heading} {field.name} {one}" for one in re.findall("`(.*?)`", describe_type(field.type)))


def _service_description() -> Iterator[str]:
    for name, section in vars(service_schema).items():
        if isinstance(section, type) and issubclass(section, msgspec.Struct):
            yield from (f"{name} {field.encode_name}" for field in msgspec.structs.fields(section))


def _api() -> Iterator[str]:
    """Yield each route of the REST API with its parameters and status codes, and each key of each document."""
    app = FastAPI()
    app.include_router(router)
    description = app.openapi()
    for path, methods in description["paths"].items():
        for method, route in methods.items():
            yield from (f"{method} {path} {status}" for status in route["responses"])
            yield from (f"{method} {path} {parameter['name']}" for parameter in route.get("parameters", ()))
    for name, document in description["components"]["schemas"].items():
        yield from (f"{name}.{key}" for key in document.get("properties", ()))


def _nodes(*directories: str) -> Iterator[ast.AST]:
    for path in (path for directory in directories for path in (ROOT / directory).rglob("*.py")):
        if not path.samefile(catalog.__file__):  # an entry there does not show that the code still emits the kind
            yield from ast.walk(ast.parse(path.read_text()))
