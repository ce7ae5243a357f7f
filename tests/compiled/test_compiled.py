"""The compiled modules behave like their source, and are loaded only where and when they should be."""

import ast
import asyncio
import os
import re
import shutil
import subprocess
import sys
import sysconfig
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

import pytest

from benchmarks.harness.cell import null_cell
from exec_wrapper.examples.key_value_commands import OK, encode_append, encode_field, encode_get, encode_set
from replica_manager.client.framed_client import FramedClient
from replica_manager.protocol.large_values import LARGE_BYTES
from replica_manager.protocol.requests import Outcome
from replica_manager.system import compiled
from tests.needs import need
from tests.tiers import long, release

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1800)]
ACTIVATE = "import tests.compiled.active\n"
FEED = "replica_manager.core.execution.feed"
HOSTILE_INPUT = (
    "tests/replica_manager/intake/test_framed_listener.py",
    "tests/replica_manager/intake/test_front_door.py",
    "tests/replica_manager/server/test_hostile_domains.py",
    "tests/replica_manager/core/test_malformed_peers.py",
)
SHELLS = (
    "tests/replica_manager/intake",
    "tests/replica_manager/proxy",
    "tests/replica_manager/server/peers",
    "tests/replica_manager/server/ordering",
    "tests/contracts/test_wrapper_link.py",
    "tests/fuzz/test_parsers.py",
)


def python(*arguments: str, root: Path = compiled.ROOT) -> str:
    environment = {**os.environ, "PYTHONPATH": str(root)}
    done = subprocess.run([sys.executable, *arguments], cwd=root, env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout.strip()


@pytest.fixture(scope="module", autouse=True)
def build() -> Iterator[None]:
    need("gcc", "module:mypyc", f"{sysconfig.get_path('include')}/Python.h")
    with pytest.MonkeyPatch.context() as patch:
        patch.delenv(compiled.PURE_VARIABLE, raising=False)
        python("packaging/compile_server.py")
        yield


def test_other_programs_get_classes_that_they_can_subclass() -> None:
    python("-c", f"from {FEED} import Feed\nclass Mine(Feed):\n  def __init__(self): pass\nMine().anything = 1")


def append_comment(path: Path) -> None:
    path.write_text(path.read_text() + "# edited\n")


@pytest.mark.parametrize(
    ("file", "change", "reason"),
    [
        ("core/execution/feed.py", Path.touch, ""),
        ("core/execution/feed.py", append_comment, "the source has changed"),
        ("protocol/requests.py", append_comment, "the source has changed"),
        ("_compiled/manifest.json", append_comment, "cannot be checked"),
        (f"_compiled/{compiled.file_of(FEED).name}", Path.unlink, "incomplete"),
        (f"_compiled/{compiled.file_of(compiled.LIBRARY).name}", lambda path: path.write_text(""), "cannot be loaded"),
    ],
)
def test_a_stale_or_broken_build_gives_way_to_the_source(
    tmp_path: Path, file: str, change: Callable[[Path], object], reason: str
) -> None:
    shutil.copytree(compiled.DIRECTORY, tmp_path / "replica_manager/_compiled")
    for name in (*compiled.read_manifest().sources, "replica_manager/system/compiled.py"):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(compiled.ROOT / name, tmp_path / name)
    change(tmp_path / "replica_manager" / file)
    code = f"import {compiled.__name__} as c; print(c.activate()); import {FEED} as feed; print(feed.__file__)"
    output = python("-c", code, root=tmp_path)
    assert reason in output
    assert output.endswith(".py" if reason else ".so")


def test_a_process_that_has_imported_the_source_stays_with_it() -> None:
    assert "already imported" in python("-c", f"import {FEED}, {compiled.__name__} as c; print(c.activate())")


def test_a_server_has_no_class_that_mypyc_would_break() -> None:
    """A plain subclass of a compiled class cannot be instantiated, and a compiled struct loses its field types."""
    code = """
import importlib, msgspec, pkgutil, replica_manager.client as client, replica_manager.server as server
from replica_manager.system.compiled import read_manifest
for package in (client, server):
    for found in pkgutil.walk_packages(package.__path__, f"{package.__name__}."):
        if ".byzantine" not in found.name:
            importlib.import_module(found.name)
modules = read_manifest().modules
for name in modules:
    for one in vars(importlib.import_module(name)).values():
        if isinstance(one, type) and one.__module__ == name:
            assert not issubclass(one, msgspec.Struct), one
            assert all(child.__module__ in modules for child in one.__subclasses__()), one.__subclasses__()
"""
    python("-c", ACTIVATE + code)


def test_no_ordinary_class_has_an_attribute_that_defaults_to_none() -> None:
    """mypyc may leave it undefined. Set it in `__init__`."""
    for module in compiled.read_manifest().modules:
        for one in ast.parse((compiled.ROOT / f"{module.replace('.', '/')}.py").read_text()).body:
            if (
                isinstance(one, ast.ClassDef)
                and not one.decorator_list
                and "NamedTuple" not in map(ast.unparse, one.bases)
            ):
                fields = [ast.unparse(line) for line in one.body if isinstance(line, ast.AnnAssign)]
                assert not [field for field in fields if field.endswith("= None")], one.name


def test_no_compiled_module_needs_the_dictionary_of_an_instance() -> None:
    """An instance of a compiled class has none, which mypyc does not report."""
    for module in compiled.read_manifest().modules:
        source = (compiled.ROOT / f"{module.replace('.', '/')}.py").read_text()
        assert not re.findall(r"__dict__|\bvars\(|cached_property|\bdeepcopy\b|\bcopy\.copy", source), module


MANY_SEEDS = (range(7, 50), range(50, 100), range(100, 150), range(150, 200))
"""In parts, each of which ends within the timeout on a busy machine."""


@pytest.mark.parametrize("seeds", [range(2, 3), long(range(3, 7)), *map(release, MANY_SEEDS)], ids=str)
def test_a_simulation_takes_the_same_course_in_both_forms(seeds: range) -> None:
    code = f"""
import json
from tests.simulation.cell.run import run_seed
for run in map(run_seed, {seeds}):
    print(json.dumps(run | dict(options=None), sort_keys=True))
"""
    assert python("-c", ACTIVATE + code) == python("-c", code)


def test_the_processes_of_a_campaign_run_compiled_too(tmp_path: Path) -> None:
    code = f"""
import pathlib, {compiled.__name__} as compiled
from tests.simulation import campaign
def simulate(seed):
    return dict(events=[str(compiled.is_active())])
print(campaign.run(pathlib.Path("{tmp_path}/progress"), 0, 1, lambda *_: None, simulate).events)
"""
    assert python("-c", ACTIVATE + code) == "{'True': 1}"


@pytest.mark.long
@pytest.mark.parametrize("tests", [HOSTILE_INPUT, SHELLS], ids=["hostile input", "shells"])
def test_type_checks_do_not_turn_bad_input_into_a_crash(tests: tuple[str, ...]) -> None:
    options = ("-p", "tests.compiled.active", "-p", "no:cacheprovider", "--hypothesis-profile=quick")
    python("-m", "pytest", "-q", *options, "--tier=check", "-m", "not plain", *tests)


@pytest.mark.parametrize("is_compiled", [True, long(False)])
def test_a_cell_serves_values_that_are_views_of_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_compiled: bool
) -> None:
    value = os.urandom(LARGE_BYTES)
    replies = {
        encode_set(b"k", value[:-100]): OK,
        encode_append(b"k", value[-100:]): OK + encode_field(len(value).to_bytes(8)),
        encode_get(b"k"): OK + encode_field(value),
    }

    async def exchange(host: str, port: str) -> None:
        with closing(await FramedClient.connect(host, int(port))) as connection:
            client = await connection.open_client()
            for number, (request, reply) in enumerate(replies.items(), 1):
                assert await connection.request(client, number, request) == (Outcome.ANSWERED, reply)

    monkeypatch.setenv(compiled.PURE_VARIABLE, "0" if is_compiled else "1")
    with null_cell(tmp_path, print) as cell:
        cell.wait_until_whole()
        asyncio.run(exchange(*cell.addresses[0].split(":")))
        assert [status["is_compiled"] for status in cell.statuses()] == [is_compiled] * 2
