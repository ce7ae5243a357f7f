"""No file stops a command, or controls its terminal."""

import subprocess
import sys

import pytest

from replica_manager.config.findings import ERRORS_MAX
from replica_manager.config.loader import examine
from replica_manager.services.description_check import check_description

CHECKS = pytest.mark.parametrize(
    "check", [lambda path: examine(path)[1].findings, check_description], ids=["cell", "service"]
)


@CHECKS
@pytest.mark.parametrize(
    ("text", "words"),
    [
        pytest.param("a." * 20_000 + "a = 1", "file:1: error: brackets or dotted keys", id="dotted key"),
        pytest.param("a = " + "9" * 5000, "file:1: error: a number has more", id="digits"),
        pytest.param('x y = """\na = ' + "[" * 600 + '\n"""', "file:1: error: not TOML", id="behind a syntax error"),
        pytest.param("a " + "=[" * 4 + "=]" * 9000 + " " * 500_000 + "x", "not TOML", id="long line"),
        pytest.param("a b = [\n" + "x\n" * 100_000, "not TOML", id="long broken list"),
        pytest.param('"\\u001b]0;a\\u0007\\r\\n" = 1', "unknown key `\\x1b]0;a\\x07\\r\\n`", id="controls"),
    ],
)
def test_a_finding_names_the_cause(tmp_path, check, text, words):
    (path := tmp_path / "file").write_text(text)
    lines = [finding.render("file") for finding in check(path)]
    assert any(words in line for line in lines)
    assert all(map(str.isprintable, lines))


@CHECKS
def test_the_number_of_errors_is_limited(tmp_path, check):
    (path := tmp_path / "file").write_text("".join(f"key{number} = 1\n" for number in range(2000)))
    assert len(check(path)) == ERRORS_MAX


def test_a_list_is_limited_in_length(tmp_path):
    (path := tmp_path / "file").write_text("[[server]]\nid = 0\n" * 1001)
    assert "has 1001 elements, but at most 1000 are allowed" in [one.message for one in examine(path)[1].findings]


def test_the_stream_for_people_passes_only_colours_and_progress_lines():
    program = "import sys; from replica_manager.cli.streams import prepare_streams; prepare_streams()\n"
    program += "for stream in sys.stdout, sys.stderr: stream.write(sys.argv[1])"
    text = "\r\x1b[31ma\x1b[0m\t\x1b]0;b\x07\rc\x1b[2J\n"
    done = subprocess.run([sys.executable, "-c", program, text], capture_output=True, check=True)
    assert done.stderr == b"\r\x1b[31ma\x1b[0m\t\\x1b]0;b\\x07\\rc\\x1b[2J\n"
    assert done.stdout == text.encode(), "a pipe gets data unchanged"
