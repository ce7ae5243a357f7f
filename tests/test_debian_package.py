"""The Debian package, checked without installing it. tests/hosts installs it."""

import gzip
import os
import re
import shlex
import subprocess
import sys
from pathlib import Path

import click
import pytest

from replica_manager.cli.root import COMMANDS, spare
from tests.hosts.layers import CURRENT, package_of
from tests.hosts.package import BUILD, build_package
from tests.needs import need

pytestmark = pytest.mark.slow
BUILD_TOOLS = ("dpkg-deb", "cc", "strip", "/usr/include/python3*/Python.h")
UNITS = BUILD.parent / "systemd"
SERVICES = sorted(path.name for path in UNITS.glob("*.service"))
# These two units start programs of Debian. A drop-in of HAProxy's unit runs a command of SPARE first.
WITH_COMMAND = sorted({*SERVICES, "site-certificate.conf"} - {"spare-haproxy@.service", "spare-keepalived@.service"})


def output(*command: str | Path, **variables: str) -> str:
    done = subprocess.run(command, env={**os.environ, **variables}, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout + done.stderr


@pytest.fixture(scope="module")
def package() -> Path:
    need(*BUILD_TOOLS)
    return package_of(CURRENT)


@pytest.fixture(scope="module")
def root(package: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("package") / "root"
    output("dpkg-deb", "--extract", package, directory)
    return directory


@pytest.mark.long
@pytest.mark.needs("lintian")
def test_lintian_finds_no_error_and_nothing_is_overridden(package: Path) -> None:
    output("lintian", "--allow-root", "--no-cfg", "--no-override", "--fail-on", "error", package)


def test_the_code_runs_with_only_its_own_libraries_and_has_the_version_of_the_package(
    package: Path, root: Path
) -> None:
    python = root / "usr/lib/spare/package/bin/python3"
    assert output(python, "-IB", "-m", "replica_manager", "version") == f"spare {CURRENT}\n"
    assert output("dpkg-deb", "--field", package, "Version") == f"{CURRENT}\n"
    program = "import click, cryptography.x509, fastapi, uvicorn, uvloop, sys; print(click.__file__, uvloop.__file__)"
    assert [path.startswith(str(root)) for path in output(python, "-IBc", program).split()] == [True, True]


@pytest.mark.needs("/usr/lib/python3/dist-packages/yaml/__init__.py")
def test_compose_files_are_read_with_the_yaml_parser_of_debian_or_it_is_asked_for(root: Path, tmp_path: Path) -> None:
    python = root / "usr/lib/spare/package/bin/python3"
    program = "from replica_manager.services.compose.document import *; print(parse_documents('a:\\tb'))"
    assert output(python, "-IBc", program) == "[{'a': 'b'}]\n"
    (libraries,) = root.glob("usr/lib/spare/package/lib/*/site-packages")
    (file := tmp_path / "compose.yaml").touch()
    command = [python, "-BPS", "-m", "replica_manager", "service", "new", tmp_path / "shop", "--from", file]
    done = subprocess.run(command, env={"PYTHONPATH": str(libraries)}, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (1, "error: this command needs PyYAML: apt-get install python3-yaml\n")


@pytest.mark.long
def test_the_compiled_modules_are_usable_although_the_version_was_changed(root: Path) -> None:
    (libraries,) = root.glob("usr/lib/spare/package/lib/*/site-packages")
    code = "from replica_manager.system import compiled; print(compiled.activate()); import agreement.paxos.node"
    assert subprocess.check_output([sys.executable, "-BPS", "-c", code], env={"PYTHONPATH": str(libraries)}) == b"\n"


@pytest.mark.needs("systemd-analyze", "/usr/sbin/haproxy", "/usr/sbin/keepalived")
def test_systemd_accepts_every_unit(root: Path, tmp_path: Path) -> None:
    """systemd-analyze exits with 0 even if it ignores a setting, so it must also be silent."""
    output("cp", "-r", root / "lib/systemd/system", tmp_path)
    units = [path for path in (tmp_path / "system").iterdir() if path.is_file()]
    for unit in (*units, *tmp_path.glob("system/*.d/*.conf")):
        unit.write_text(unit.read_text().replace("=/usr/bin/spare", f"={root}/usr/bin/spare"))
    names = [unit.name.replace("@.", "@0.") for unit in units]
    templates = {f"spare-{job}@.{kind}" for job in ("renew", "backup") for kind in ("service", "timer")}
    assert {unit.name for unit in units} == {unit.name for unit in UNITS.glob("spare-*")} | templates
    (tmp_path / "system/unicorn.service").symlink_to("/dev/null")  # Debian's unit has an invalid line.
    assert output("systemd-analyze", "verify", "--man=no", *names, SYSTEMD_UNIT_PATH=f"{tmp_path}/system:") == ""


@pytest.mark.parametrize("name", SERVICES)
@pytest.mark.needs("systemd-analyze")
def test_a_unit_stays_confined(root: Path, name: str) -> None:
    """The exposure is in tenths, from 0 to 100."""
    limit = {"spare-server@.service": 73, "spare-backup.service": 25, "spare-keepalived@.service": 25}.get(name, 20)
    options = ("--offline=yes", f"--threshold={limit}", name.replace("@.", "@0."))
    output("systemd-analyze", "security", *options, SYSTEMD_UNIT_PATH=f"{root}/lib/systemd/system:")


def test_units_that_are_given_keys_have_a_separate_user_for_each_cell(root: Path) -> None:
    """systemd names a dynamic user after the template. A user's name has up to 31 characters, and a cell's up to 24."""
    has_own_user = {}
    for unit in root.glob("lib/systemd/system/*@.service"):
        text = "".join(file.read_text() for file in (unit, *unit.parent.glob(f"{unit.name}.d/*.conf")))
        if "\nDynamicUser=yes" in text and "\nLoadCredential=" in text:
            has_own_user[unit.name] = bool(re.search(r"(?m)^User=[a-z-]{1,7}%i$", text))
    assert "spare-gateway@.service" in has_own_user
    assert all(has_own_user.values()), has_own_user


@pytest.mark.parametrize("name", WITH_COMMAND)
def test_the_command_of_a_unit_exists_with_its_options(name: str, tmp_path: Path) -> None:
    text = (UNITS / name).read_text()
    (line,) = re.findall(r"^ExecStart(?:Pre)?=(?:/bin/sh -c '.* exec )?/usr/bin/spare ([^'\n]*)", text, re.MULTILINE)
    # systemd starts the command only when these directories exist.
    for setting, parent in (("StateDirectory", "/var/lib/"), ("ReadWritePaths", "")):
        for directory in re.findall(rf"(?m)^{setting}=(.+)", text):
            line = line.replace(f" {parent}{directory}", f" {tmp_path}")
    line = line.replace("follow standby", f"follow {tmp_path}")  # The unit unpacks that directory first.
    defaults = "".join(re.findall(r'^Environment="ARGUMENTS=(.*)"', text, re.MULTILINE))
    for variable, value in re.findall(r"(\w+)=(\S+)", " ".join(re.findall(r"(?m)^Environment=(\w.*)", text))):
        line = line.replace(f"${{{variable}}}", value)
    words = shlex.split(line.replace("%i", "0").replace("$ARGUMENTS", defaults))
    command = spare
    while isinstance(command, click.Group):
        command = command.get_command(click.Context(command), words.pop(0))
    command.make_context(name, words).close()


def test_the_manual_page_has_every_command_and_the_options_of_subcommands(root: Path) -> None:
    page = gzip.decompress((root / "usr/share/man/man1/spare.1.gz").read_bytes()).decode()
    assert [name for name in COMMANDS if f".SS\n\\&spare {name} " not in page] == []
    assert r"\-\-accept\-loss" in page


def test_the_package_has_the_role_the_monitoring_files_and_the_licences(root: Path) -> None:
    assert (root / "usr/share/ansible/roles/spare/tasks/main.yml").is_file()
    assert {path.suffix for path in (root / "usr/share/spare/monitoring").iterdir()} >= {".yml", ".json", ".cfg"}
    notices = (root / "usr/share/doc/spare-replication/copyright").read_text()
    libraries = [path.stem.split("-") for path in root.rglob("*.dist-info") if "spare" not in path.name]
    assert len(libraries) > 10
    assert [
        name
        for name, version in libraries
        if not re.search(rf"(?i)^{name.replace('_', '.')} {version}$", notices, re.M)
    ] == []


@pytest.mark.long
@pytest.mark.needs(*BUILD_TOOLS)
def test_a_release_candidate_has_a_tilde_only_in_its_debian_version(tmp_path: Path) -> None:
    package = build_package(tmp_path, "7.1rc2")
    assert output("dpkg-deb", "--field", package, "Version") == "7.1~rc2\n"
    output("dpkg-deb", "--extract", package, tmp_path / "root")
    python = tmp_path / "root/usr/lib/spare/package/bin/python3"
    assert output(python, "-IB", "-m", "replica_manager", "version") == "spare 7.1rc2\n"


def test_the_manual_has_the_programs_of_the_tutorial(root: Path) -> None:
    manual = root / "usr/share/doc/spare-replication"
    assert (manual / "runbook.md").is_file()
    assert {path.name for path in manual.rglob("*.py")} == {"client.py", "notes.py", "migrate.py", "shop.py"}


def test_a_version_that_debian_would_misorder_is_refused(tmp_path: Path) -> None:
    command = [sys.executable, BUILD, "--version", "1.0-beta", "--output", tmp_path]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (done.returncode, list(tmp_path.iterdir())) == (2, [])
    assert "is not like 0.2.1" in done.stderr
