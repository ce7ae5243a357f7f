"""The Debian package, checked without installing it. tests/hosts installs it."""

import gzip
import os
import platform
import re
import shlex
import ssl
import subprocess
import sys
import sysconfig
from pathlib import Path

import click
import pytest

from replica_manager.cli.root import COMMANDS, spare
from tests.hosts.layers import CURRENT, package_of
from tests.hosts.package import BUILD, build_package
from tests.needs import need

pytestmark = pytest.mark.slow
BUILD_TOOLS = ("dpkg-shlibdeps", "patchelf", "cc", "module:libvirt", f"{sysconfig.get_path('include')}/Python.h")
PYTHON = "usr/lib/spare/package/bin/python3"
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
def test_lintian_finds_no_error_but_two_embedded_libraries(package: Path, root: Path) -> None:
    output("lintian", "--allow-root", "--no-cfg", "--fail-on", "error", package)
    overrides = (root / "usr/share/lintian/overrides/spare-replication").read_text()
    assert set(re.findall(r"(?m)^[^#\[\n]+", overrides)) == {"embedded-library expat ", "embedded-library libyaml "}


def test_the_code_runs_on_its_own_python_and_has_the_version_of_the_package(package: Path, root: Path) -> None:
    versions = f"spare {CURRENT}\nPython {platform.python_version()}, OpenSSL {ssl.OPENSSL_VERSION.split()[1]}\n"
    assert output(root / PYTHON, "-IB", "-m", "replica_manager", "version") == versions
    assert output("dpkg-deb", "--field", package, "Version") == f"{CURRENT}\n"
    # libvirt comes first, because it also loads an OpenSSL.
    modules = "libvirt, ssl, sqlite3, decimal, pyexpat, cryptography.x509, fastapi, uvicorn, uvloop"
    program = f"import {modules}, site, sys; assert not site.ENABLE_USER_SITE; print(*sys.path)"
    assert {path.startswith(str(root)) for path in output(root / PYTHON, "-PBc", program, PYTHONPATH="").split()} == {
        True
    }


def test_the_command_ignores_the_libraries_of_another_python(root: Path, tmp_path: Path) -> None:
    for module in ("encodings", "re", "click", "replica_manager"):
        (tmp_path / f"{module}.py").write_text("raise SystemExit('for another Python')")
    script = (root / "usr/bin/spare").read_text().replace("/usr/lib/spare/current", str((root / PYTHON).parents[1]))
    variables = {"PYTHONHOME": "/usr", "PYTHONPATH": str(tmp_path), "PYTHONDONTWRITEBYTECODE": "1"}
    assert output("sh", "-c", script, "spare", "--version", **variables) == f"spare {CURRENT}\n"


def test_children_inherit_pythonpath_and_the_own_python_ignores_it_there_too(root: Path) -> None:
    child = "import libvirt, ssl, os, sys; print(os.environ['PYTHONPATH'], '/other' in sys.path, sys.base_prefix)"
    program = f"import subprocess, sys; subprocess.run([sys.executable, '-Bc', {child!r}], check=True)"
    release = (root / PYTHON).parents[1]
    assert output(release / "python3", "-Bc", program, PYTHONPATH="/other") == f"/other False {release}\n"


def test_no_file_names_a_place_on_the_machine_that_built_it(root: Path) -> None:
    places = {sys.prefix, sys.base_prefix, os.path.realpath(sys.base_prefix), str(BUILD.parents[1])}
    search = ["grep", "-rlF", *(f"--regexp={place}/" for place in places - {"/usr", "/usr/local"}), root]
    assert subprocess.run(search, capture_output=True, text=True, check=False).stdout == ""


def test_the_package_reads_yaml_and_has_pip_for_the_libraries_of_an_image(root: Path) -> None:
    program = "from replica_manager.services.compose.document import *; print(parse_documents('a:\tb'))"
    assert output(root / PYTHON, "-IBc", program) == "[{'a': 'b'}]\n"
    assert str(root) in output(root / PYTHON, "-IBm", "pip", "--version")


@pytest.mark.long
@pytest.mark.needs(*BUILD_TOOLS)
def test_a_python_whose_copy_does_not_run_is_refused(tmp_path: Path) -> None:
    program = f"import runpy, sys; sys.base_prefix = '/other'; runpy.run_path({str(BUILD)!r}, run_name='__main__')"
    command = [sys.executable, "-c", program, "--output", tmp_path]
    done = subprocess.run(command, cwd=BUILD.parent, capture_output=True, text=True, check=False)
    assert (done.returncode, list(tmp_path.iterdir())) == (1, [])
    assert "the Python in /other cannot be bundled, because a copy does not run" in done.stderr


@pytest.mark.long
def test_the_compiled_modules_are_usable_although_the_version_was_changed(root: Path) -> None:
    code = "from replica_manager.system import compiled; print(compiled.activate()); import agreement.paxos.node"
    assert output(root / PYTHON, "-IBc", code) == "\n"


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
    assert "PYTHON SOFTWARE FOUNDATION LICENSE" in notices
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
    assert output(tmp_path / "root" / PYTHON, "-IB", "-m", "replica_manager", "--version") == "spare 7.1rc2\n"


def test_the_manual_has_the_programs_of_the_tutorial(root: Path) -> None:
    manual = root / "usr/share/doc/spare-replication"
    assert (manual / "operate/runbook.md").is_file()
    assert {path.name for path in manual.rglob("*.py")} == {"client.py", "notes.py", "migrate.py", "shop.py"}


def test_a_version_that_debian_would_misorder_is_refused(tmp_path: Path) -> None:
    command = [sys.executable, BUILD, "--version", "1.0-beta", "--output", tmp_path]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (done.returncode, list(tmp_path.iterdir())) == (2, [])
    assert "is not like 0.2.1" in done.stderr
