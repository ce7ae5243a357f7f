"""`docs/serve/adapter.md` is followed to the letter: its files pass its checks and run in a cell."""

import os
import re
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

PROJECT = Path(__file__).parents[2]
DOCUMENT = "".join((PROJECT / f"docs/{part}/adapter.md").read_text() for part in ("serve", "reference"))
FILES = dict(re.findall(r'^```\w+ title="(\S+)"\n(.*?)^```$', DOCUMENT, re.MULTILINE | re.DOTALL))
SPARE = Path(sys.executable).parent / "spare"
TIMEOUT_S = 240.0


@pytest.fixture
def words(tmp_path: Path) -> Path:
    """The directory that the page has its reader make."""
    for name, text in FILES.items():
        text = text.replace("/path/to/spare/.venv/bin/python", sys.executable)
        text = text.replace("/path/to/spare", str(PROJECT)).replace("/path/to/words", str(tmp_path))
        (tmp_path / name).write_text(text)
    return tmp_path


def run(words: Path, *command: object) -> str:
    """Run a command as the page says; return what it prints."""
    environment = {**os.environ, "PYTHONPATH": str(PROJECT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    result = subprocess.run(
        [str(word) for word in command],
        cwd=words,
        env=environment,
        capture_output=True,
        text=True,
        timeout=TIMEOUT_S,
        check=False,
    )
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


@pytest.mark.slow
@pytest.mark.parametrize("module", ["word_store", pytest.param("word_adapter", marks=pytest.mark.long)])
def test_the_adapter_of_the_page_passes_the_check_of_the_page(words: Path, module: str) -> None:
    """With the very command."""
    (words / "test_word_store.py").write_text(FILES["test_word_store.py"].replace("word_store", module))
    command = "PYTHONPATH=/path/to/spare /path/to/spare/.venv/bin/python -m pytest test_word_store.py"
    assert command in DOCUMENT
    # Without a directory of its own, pytest would first delete those of earlier runs, which can take minutes.
    options = ("-p", "no:cacheprovider", f"--basetemp={words / 'scratch'}")
    assert "1 passed" in run(words, sys.executable, "-m", "pytest", *options, "test_word_store.py")


@pytest.fixture
def ports() -> list[int]:
    """Free ports, because the ones of the page may be in use on this machine."""
    probes = [socket.create_server(("127.0.0.1", 0)) for _ in range(7)]
    chosen = [probe.getsockname()[1] for probe in probes]
    for probe in probes:
        probe.close()
    return chosen


@pytest.fixture
def cell(words: Path, ports: list[int]) -> Iterator[Path]:
    """The cell of the page, running."""
    members = ""
    for server in (0, 1):
        names = ("public_address", "private_address", "admin_address")
        addresses = (f'{name} = "127.0.0.1:{ports[3 * server + index]}"' for index, name in enumerate(names))
        members += "\n".join(("\n[[server]]", f"id = {server}", *addresses, ""))
    members += f'\n[[witness]]\nid = 0\nprivate_address = "127.0.0.1:{ports[6]}"\n'
    with (words / "spare.toml").open("a") as file:
        file.write(members)
    run(words, SPARE, "cell", "check")
    try:
        run(words, SPARE, "cell", "up")
        yield words
    finally:
        run(words, SPARE, "cell", "down", "--yes")


@pytest.mark.long
def test_the_service_of_the_page_runs_in_a_cell(cell: Path, ports: list[int]) -> None:
    """Both servers answer, both passive replicas get the update, all four states are equal."""
    assert run(cell, SPARE, "replicas").count("passive") == 2
    shown = "\n".join(re.findall(r"^ANSWERED .*$", DOCUMENT, re.MULTILINE)) + "\n"
    answers = run(cell, sys.executable, "client.py", ports[0], "set colour blue", "get colour")
    answers += run(cell, sys.executable, "client.py", ports[3], "get colour")
    assert answers == shown
    for words in (["service", "quota"], ["service", "quota", "2000000000"]):
        output = run(cell, SPARE, *words)
        assert output
        assert f"$ spare {' '.join(words)}\n{output}" in DOCUMENT
    assert "all equal" in run(cell, SPARE, "checkpoint")
    # Which numbers the cell's own commands took is not said.
    assert "spare explain 3" in DOCUMENT
    assert any(run(cell, SPARE, "explain", number).count("agrees") == 2 for number in range(1, 5))
    for console in (cell / "var" / "cell" / "log").glob("*.console"):
        assert "Traceback" not in console.read_text()
