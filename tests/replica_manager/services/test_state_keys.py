"""`state` and `state_exclude` in a service description."""

import os
import subprocess
from pathlib import Path

import pytest
from msgspec.structs import replace

from images.services.compiler import compile_description
from images.services.web_presets import PHP_SESSIONS
from replica_manager.services.description_check import check_description, load_description


def written(directory: Path, pattern: str) -> Path:
    text = f'name = "a"\nstate = ["/data", "/data2"]\nstate_exclude = ["{pattern}"]\n[php]\nroot = "/srv"\n'
    (directory / "service.toml").write_text(text)
    return directory / "service.toml"


@pytest.mark.parametrize("pattern", ["/data", "/d*/log", "*.log", "/data/**/a", "/data/../a", "/data/a/"])
def test_a_pattern_must_be_inside_a_state_directory_or_apart_from_all(tmp_path: Path, pattern: str) -> None:
    assert [(one.severity, one.line) for one in check_description(written(tmp_path, pattern))] == [("error", 3)]


def test_a_pattern_outside_the_stores_is_only_writable(tmp_path: Path) -> None:
    description = compile_description(load_description(written(tmp_path, "/other/*.png")))
    assert description.excluded_paths == ["/other/*.png"]
    assert not any("exclude" in store.options for store in description.stores)


def test_a_pattern_goes_to_its_own_store(tmp_path: Path) -> None:
    stores = compile_description(load_description(written(tmp_path, "/data2/*.log"))).stores
    assert [one.options for one in stores[:2]] == [{"path": "/data"}, {"path": "/data2", "exclude": ["/*.log"]}]


@pytest.mark.needs("root")
def test_the_service_owns_a_state_file_and_its_directory_but_not_the_code(tmp_path: Path) -> None:
    service = replace(load_description(written(tmp_path, "/data/log")), state_exclude=[])
    (tmp_path / "counter").touch()
    state = [f"{tmp_path}/{name}" for name in ("counter", "missing.sqlite3", "graph.db")]
    script = compile_description(replace(service, state=state)).steps_before_start[0].run
    subprocess.run(["sh", "-ec", script.replace(PHP_SESSIONS, "")], check=True)
    owners = {name: (tmp_path / name).owner() for name in (".", *os.listdir(tmp_path))}
    assert owners == {".": "www-data", "counter": "www-data", "graph.db": "www-data", "service.toml": "root"}


@pytest.mark.parametrize(("file", "warnings"), [("/srv/other", 1), ("/srv/site.db", 0), ("/srv/site.db/part", 0)])
def test_a_path_that_only_looks_like_a_file_gets_a_warning(tmp_path: Path, file: str, warnings: int) -> None:
    text = f'name = "a"\nstate = ["/srv/site.db"]\n[php]\nroot = "/srv"\n[[file]]\npath = "{file}"\ncontent = ""\n'
    (tmp_path / "service.toml").write_text(text)
    assert [one.severity for one in check_description(tmp_path / "service.toml")] == ["warning"] * warnings
