"""A hand-edited file is either read or refused with its cause, and every hint is valid."""

import os
import re
import subprocess
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from benchmarks.chaos.schedule import SHIPPED, load_schedule
from images.errors import RecipeInvalid
from images.recipe import RECIPES, load_recipe
from images.services.secrets import read_secret
from replica_manager.admin.checks.preflight import check
from replica_manager.config.findings import ConfigError
from replica_manager.config.loader import load
from replica_manager.deploy.machine.loopback_ports import free_port
from replica_manager.protocol.addresses import parse_address
from replica_manager.services.description_check import load_description
from tests.docs.pages import EXAMPLES
from tests.replica_manager.config.examples import HOSTS, SMALLEST, errors_of, findings_of, with_cell

DEVELOPMENT = next(example for example in EXAMPLES if 'name = "try"' in example)
LOOPBACK = DEVELOPMENT + "[[server]]\nid = 0\npublic_address = '127.0.0.1:9000'\n[[server]]\nid = 1\n"
SERVICE = 'name = "site"\nsummary = "Grüße"\nstate = ["/srv/data"]\n[php]\nroot = "/srv/www"\n'
FORMATS: dict[str, tuple[str, Callable[[Path], Any]]] = {
    "cell": (HOSTS, load),
    "service": (SERVICE, load_description),
    "schedule": ((SHIPPED / "quick.toml").read_text(), load_schedule),
    "recipe": ((RECIPES / "key-value.toml").read_text(), lambda path: load_recipe(path.stem, path.parent)),
}
SAVED: dict[str, Callable[[str], bytes]] = {
    "BOM": lambda text: text.encode("utf-8-sig"),
    "CRLF": lambda text: text.replace("\n", "\r\n").encode(),
    "CR": lambda text: text.replace("\n", "\r").encode(),
}
TYPED: dict[str, Callable[[str], bytes]] = {
    "no-break space": lambda text: text.replace(' = "', '\u00a0= "', 1).encode(),
    "zero width space": lambda text: text.replace(' = "', ' = \u200b"', 1).encode(),
    "fullwidth equals sign": lambda text: text.replace(' = "', ' \uff1d "', 1).encode(),
    "left double quotation mark": lambda text: re.sub('= "(.*)"', "= \u201c\\1\u201d", text, count=1).encode(),
    "right double quotation mark": lambda text: re.sub('= "(.*)"', '= "\\1\u201d', text, count=1).encode(),
    "is not UTF-8": lambda text: f"{text}# Grüße\n".encode("cp1252"),
}


def file_of(kind: str, directory: Path) -> Path:
    """Return where a file of this kind goes; a recipe needs its neighbours."""
    if kind == "recipe":
        for neighbour in RECIPES.iterdir():
            if neighbour.suffix != ".toml":
                (directory / neighbour.name).symlink_to(neighbour)
    return directory / "key-value.toml"


@pytest.mark.parametrize("saved", SAVED)
@pytest.mark.parametrize("kind", FORMATS)
def test_encodings_and_line_ends_do_not_change_a_file(tmp_path: Path, kind: str, saved: str) -> None:
    (text, read), path = FORMATS[kind], file_of(kind, tmp_path)
    path.write_bytes(text.encode())
    expected = read(path)
    path.write_bytes(SAVED[saved](text))
    assert read(path) == expected


@pytest.mark.parametrize("cause", TYPED)
@pytest.mark.parametrize("kind", FORMATS)
def test_a_character_that_cannot_be_read_is_named(tmp_path: Path, kind: str, cause: str) -> None:
    (text, read), path = FORMATS[kind], file_of(kind, tmp_path)
    path.write_bytes(TYPED[cause](text))
    with pytest.raises((ConfigError, RecipeInvalid)) as raised:
        read(path)
    assert cause in f"{raised.value} {getattr(raised.value, 'hint', '')}"
    assert " more)" not in str(raised.value)


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "utf-16-be", "utf-32"])
@pytest.mark.parametrize("kind", [*FORMATS, "secret"])
def test_another_encoding_is_refused_with_the_name_of_the_file(tmp_path: Path, kind: str, encoding: str) -> None:
    text, read = FORMATS.get(kind, ("sesame\n", lambda path: read_secret(path.parent, path.name)))
    path = file_of(kind, tmp_path)
    path.write_text(text, encoding)
    with pytest.raises((ConfigError, RecipeInvalid), match=rf"{path.name}.* is not UTF-8"):
        read(path)


@pytest.mark.parametrize(
    "line",
    ["key = hunter2", 'key = "hunter2', "key = 'hunter2", 'key = "a" hunter2', r'key = "\hunter2"', "hunter2"],
)
@pytest.mark.parametrize("kind", FORMATS)
def test_a_syntax_error_does_not_quote_its_line(tmp_path: Path, kind: str, line: str) -> None:
    path = file_of(kind, tmp_path)
    path.write_text(f"# A comment.\n{line}")
    with pytest.raises((ConfigError, RecipeInvalid), match=r"\.toml:2: .* column \d+") as raised:
        FORMATS[kind][1](path)
    assert "unter2" not in f"{raised.value} {getattr(raised.value, 'hint', '')}"


@pytest.mark.parametrize("saved", SAVED)
def test_a_secret_is_read_however_it_was_saved(tmp_path: Path, saved: str) -> None:
    (tmp_path / "password").write_bytes(SAVED[saved]("sésame\n"))
    assert read_secret(tmp_path, "password") == "sésame"


@pytest.mark.parametrize(
    ("section", "line", "hint"),
    [
        ("alarm", "command = \"python3 -m x 'a b'\"", 'write ["python3", "-m", "x", "a b"]'),
        ("alarm", 'command = ["python3 -m x"]', 'write ["python3", "-m", "x"]'),
        ("alarm", 'command = "a | b"', "write a list with one string for each argument; no shell interprets it"),
        ("http", 'trusted_proxies = "::1, ::2"', 'write a list with one string for each element: ["a", "b"]'),
        ("http", 'forwarded_headers = "off"', "write false"),
        ("http", "forwarded_headers = 1", "write true"),
        ("limits", 'request_bytes_max = "10"', ""),
        ("hypervisor", 'cpu_weight_background = "0.5"', "write 0.5 without quotes"),
        ("hypervisor", 'driver = "lxc\u00a0"', "the value contains the character no-break space (U+00A0)"),
        ("timeouts", "boot_ms = 5\nboot_s = 5", ""),
    ],
)
def test_a_hint_is_right_or_absent(tmp_path: Path, section: str, line: str, hint: str) -> None:
    found = findings_of(tmp_path, f"{SMALLEST}[{section}]\n{line}\n")
    assert [one.suggestion for one in found if one.severity == "error"] == [hint]


@pytest.mark.parametrize("text", [*EXAMPLES, LOOPBACK])
@pytest.mark.slow
def test_one_mistake_is_one_error(tmp_path: Path, text: str) -> None:
    """For each line in turn: a value of another type, a misspelt key, a missing quote."""
    text = text.replace("rubis-mariadb", "key-value")
    before, lines, wrong = errors_of(tmp_path, text), text.split("\n"), []
    for index, line in enumerate(lines):
        key, equals, value = line.partition(" = ")
        elsewhere = [error for error in before if error[0] != index + 1]
        for changed in (f"{key} = 1.5", f"{key.upper()} = {value}", f'{key} = "x') if equals else ():
            errors = errors_of(tmp_path, "\n".join([*lines[:index], changed, *lines[index + 1 :]]))
            if [error[0] for error in errors if error not in elsewhere] != [index + 1]:
                wrong.append((changed, errors))
    assert wrong == []


@pytest.mark.parametrize(
    ("text", "path", "words"),
    [
        (with_cell('state_dir = "$HOME/cell"'), "cell.state_dir", "not expanded"),
        (with_cell('state_dir = "~no-such-user/cell"'), "cell.state_dir", "no user `no-such-user`"),
        (with_cell('state_dir = "cell "'), "cell.state_dir", "ends with a space"),
        (HOSTS.replace('"h1"', '"h0\u200b"'), "server[1].host", "zero width space"),
        (with_cell('fencing = "none"'), "cell.fencing", "no effect unless witnesses = 0"),
        (SMALLEST + "[alarm]\nlimit_ms = 5\n", "alarm.limit_ms", "no effect"),
        (SMALLEST + "[limits]\nrecord_bytes_max = 5000\n", "limits.record_bytes_max", "no effect"),
        (SMALLEST + "[http]\ntarget_bytes_max = 65536\n", "http.target_bytes_max", "no effect"),
        (DEVELOPMENT + 'acceleration = "kvm"\n', "hypervisor.acceleration", "no effect"),
    ],
)
def test_a_setting_with_no_effect_or_a_surprising_one_is_a_warning(
    tmp_path: Path, text: str, path: str, words: str
) -> None:
    (found,) = [one for one in findings_of(tmp_path, text) if one.path == path]
    assert (found.severity, words in found.message) == ("warning", True)
    load(tmp_path / "spare.toml")


def test_a_path_with_a_nul_character_is_an_error(tmp_path: Path) -> None:
    assert errors_of(tmp_path, SMALLEST + '[hypervisor]\nimage_dir = "~a\\u0000"\n') == [(6, "hypervisor.image_dir")]


def test_an_endless_file_is_read_only_up_to_the_limit() -> None:
    assert "at most" in check(Path("/dev/zero"))[0].message


@pytest.mark.parametrize("host", ["my_host", "node.example.", "project_db_1.internal"])
def test_names_that_resolvers_accept_are_host_names(host: str) -> None:
    assert parse_address(f"{host}:80") == (host, 80)


def test_a_wildcard_address_conflicts_with_a_specific_one_on_the_same_port(tmp_path: Path) -> None:
    assert errors_of(tmp_path, LOOPBACK + 'public_address = "0.0.0.0:9000"\n') == [(16, "server[1].public_address")]
    assert errors_of(tmp_path, HOSTS.replace("192.0.2.1:80", "0.0.0.0:7000")) == [(9, "server[0].public_address")]
    assert errors_of(tmp_path, HOSTS.replace("192.0.2.1:80", "0.0.0.0:80")) == []


def test_an_unprivileged_user_has_a_separate_runtime_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (path := tmp_path / "spare.toml").write_text(SMALLEST.replace("shop", "not-running"))
    monkeypatch.setattr(os, "geteuid", lambda: 4711)
    monkeypatch.setattr(os, "access", lambda *_: False)
    assert load(path).cell.runtime_dir == "/dev/shm/spare-4711/not-running"
    monkeypatch.setattr(os, "access", lambda *_: True)  # as release 0.1.0 has left it for this user
    assert load(path).cell.runtime_dir.endswith("/spare/not-running")


@pytest.mark.long
@pytest.mark.slow
def test_the_development_cell_starts_without_an_activated_environment() -> None:
    members = "".join(
        f"[[{kind}]]\nid = {number}\n" + "".join(f'{key}_address = "127.0.0.1:{free_port()}"\n' for key in keys)
        for kind, count, keys in (("server", 2, ("public", "private", "admin")), ("witness", 1, ("private",)))
        for number in range(count)
    )
    with tempfile.TemporaryDirectory() as directory:
        Path(directory, "spare.toml").write_text(DEVELOPMENT.replace('"try"', f'"try-{os.getpid()}"') + members)

        def spare(*words: str) -> subprocess.CompletedProcess[str]:
            command = [sys.executable, "-m", "replica_manager", "cell", *words]
            return subprocess.run(command, cwd=directory, env={"PATH": os.defpath}, capture_output=True, text=True)

        up, down = spare("up"), spare("down", "--purge", "--yes")
    assert (up.returncode, down.returncode) == (0, 0), up.stderr + down.stderr
