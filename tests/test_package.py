"""The wheel is complete, and works outside a checkout without any extra. The lock files fit it."""

import json
import os
import re
import shutil
import subprocess
import sys
import sysconfig
import tomllib
import zipfile
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from replica_manager.cli.failures import failure_of
from replica_manager.system.release import EXTRAS, release
from tests.needs import need

ROOT = Path(__file__).parents[1]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())
PACKAGES = PROJECT["tool"]["hatch"]["build"]["targets"]["wheel"]["packages"]
WITHOUT_EXTRAS = f"""
import sys
sys.modules.update(dict.fromkeys({[module for modules in EXTRAS.values() for module in modules]}))
import replica_manager.cli
assert not replica_manager.cli.__file__.startswith({str(ROOT / "replica_manager")!r})
"""


@pytest.fixture(scope="module")
def installed(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("wheel")
    build = [sys.executable, "-m", "hatchling", "build", "--target", "wheel", "--directory", str(directory)]
    subprocess.run(build, cwd=ROOT, check=True, capture_output=True)
    with zipfile.ZipFile(next(directory.glob(f"spare_replication-{release()}-*.whl"))) as wheel:
        wheel.extractall(directory / "site")
    return directory / "site"


def run(installed: Path, cwd: Path, code: str, *words: str, **environment: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-c", WITHOUT_EXTRAS + code, *words]
    variables = {**os.environ, "PYTHONPATH": str(installed), **environment}
    return subprocess.run(command, cwd=cwd, env=variables, capture_output=True, text=True, check=False)


def spare(installed: Path, cwd: Path, *words: str, **environment: str) -> subprocess.CompletedProcess[str]:
    return run(installed, cwd, "replica_manager.cli.main()", *words, **environment)


@pytest.mark.slow
def test_the_wheel_has_every_file_of_its_packages(installed: Path) -> None:
    def files(root: Path) -> set[Path]:
        found = (path for package in PACKAGES for path in (root / package).rglob("*") if path.is_file())
        return {path.relative_to(root) for path in found if "__pycache__" not in path.parts}

    manual = Path("replica_manager/manual")
    assert {path for path in files(installed) if manual not in path.parents} == files(ROOT)
    assert (installed / manual / "operate/runbook.md").is_file()


@pytest.mark.slow
def test_a_wheel_from_a_zip_archive_has_the_module_behind_the_symbolic_link(tmp_path: Path) -> None:
    links = (
        "replica_manager/deploy/hosts/ansible/roles/spare/module_utils/spare_mounts.py",
        "replica_manager/deploy/hosts/ansible/roles/spare/module_utils/spare_tpm.py",
    )
    targets = [(ROOT / link).resolve().relative_to(ROOT.resolve()) for link in links]
    needed = ("pyproject.toml", "README.md", "packaging/wheel_hook.py", "replica_manager/system/release.py")
    for name in (*needed, *links, *targets):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / name, tmp_path / name)
    for link in links:
        (tmp_path / link).write_text(os.readlink(ROOT / link))  # as pip unpacks it

    build = [sys.executable, "-m", "hatchling", "build", "--target", "wheel"]
    subprocess.run(build, cwd=tmp_path, env=os.environ | {"SPARE_PURE_PYTHON": "1"}, check=True)

    with zipfile.ZipFile(next(tmp_path.glob("dist/*.whl"))) as wheel:
        assert [wheel.read(link) for link in links] == [(ROOT / target).read_bytes() for target in targets]


@pytest.mark.slow
def test_the_wheel_is_compiled_but_not_where_images_copy_from(installed: Path, tmp_path: Path) -> None:
    need("cc", f"{sysconfig.get_path('include')}/Python.h")
    code = "from replica_manager.system import compiled; print(compiled.activate()); import replica_manager.server.main"
    done = run(installed, tmp_path, code)
    assert (done.stdout, done.stderr) == ("\n", "")
    assert {path.parent for path in installed.rglob("*.so")} == {installed / "replica_manager" / "_compiled"}
    assert "Tag: cp3" in next(installed.glob("*.dist-info/WHEEL")).read_text()


@pytest.mark.slow
def test_the_plug_in_commands_load_without_extras(installed: Path, tmp_path: Path) -> None:
    listed = spare(installed, tmp_path, "--help").stdout
    assert all(f"\n  {name} " in listed for name in ("demo", "chaos", "bench"))
    assert "no errors found" in spare(installed, tmp_path, "chaos", "quick", "--check").stdout
    done = run(installed, tmp_path, "import benchmarks.demo.run, benchmarks.chaos.run, benchmarks.null.run")
    assert done.returncode == 0, done.stderr
    assert not any(tmp_path.iterdir())


@pytest.mark.slow
def test_the_doctor_names_missing_packages_and_extras(installed: Path, tmp_path: Path) -> None:
    done = spare(installed, tmp_path, "doctor", "-o", "json", PATH=str(tmp_path), SPARE_DATA_DIR=__file__)
    checks = {check["name"]: check for check in json.loads(done.stdout)["checks"]}
    assert done.returncode == 1
    remedy = checks["virtual machines"]["remedy"]  # the driver is a library, which an empty PATH does not hide
    assert re.fullmatch("apt-get install (libvirt-daemon-driver-qemu )?qemu-system-x86 qemu-utils", remedy)
    assert checks["extra bench"]["remedy"] == "pip install 'spare-replication[bench]'"
    assert checks[f"data directory {__file__}"]["problem"].endswith("is not a writable directory")


@pytest.mark.parametrize(("module", "extra"), [("pymysql", "rubis"), ("libvirt", "libvirt")])
def test_a_missing_extra_is_one_sentence_that_names_it(module: str, extra: str) -> None:
    (line,) = failure_of(ModuleNotFoundError(f"No module named {module!r}", name=module)).lines
    assert line == f"error: this command needs the extra `{extra}`: pip install 'spare-replication[{extra}]'"
    assert EXTRAS.keys() <= PROJECT["project"]["optional-dependencies"].keys()


@pytest.mark.release
def test_pip_builds_the_wheel_in_the_environment_of_the_checkout(tmp_path: Path) -> None:
    """There the checkout is installed as editable, and pip hides it from the build."""
    subprocess.run([sys.executable, "-m", "pip", "wheel", "--no-deps", ".", "-w", tmp_path], cwd=ROOT, check=True)
    assert len(list(tmp_path.glob("spare_replication-*.whl"))) == 1


def locked(name: str) -> dict[str, str]:
    """Return the versions in a lock file, which must have nothing but pins with hashes."""
    entries = re.findall(r"(?m)^[^#\n].*", (ROOT / f"packaging/locks/{name}.txt").read_text().replace("\\\n", ""))
    pins = [re.fullmatch(r"(\S+)==(\S+)(?: ;[^/]+?)?(?: +--hash=sha256:\w{64})+", entry) for entry in entries]
    assert all(pins)
    return dict(pin.groups() for pin in pins)


@pytest.mark.parametrize("name", ["run", "build", "dev", "libvirt"])
def test_a_lock_file_agrees_with_the_declared_dependencies(name: str) -> None:
    base, groups = PROJECT["project"]["dependencies"], PROJECT["dependency-groups"]
    extras = PROJECT["project"]["optional-dependencies"]
    hook = PROJECT["tool"]["hatch"]["build"]["targets"]["wheel"]["hooks"]["custom"]["dependencies"]
    declared = {
        "run": [base, extras["fast"]],
        "build": [PROJECT["build-system"]["requires"], groups["build"]],
        "dev": [base, hook, *groups.values(), *(extras[extra] for extra in extras.keys() - {"libvirt"})],
        "libvirt": [extras["libvirt"]],
    }
    versions = locked(name) | {"spare-replication": release()}
    for wanted in (Requirement(text) for texts in declared[name] for text in texts):
        version = versions.get(canonicalize_name(wanted.name))
        assert version, f"{wanted} is not locked; run make lock"
        assert wanted.specifier.contains(version, prereleases=True), f"{wanted} is locked at {version}; run make lock"


def test_the_demo_and_the_debian_package_get_the_versions_that_the_tests_run_with() -> None:
    assert {*locked("run").items(), *locked("build").items()} <= locked("dev").items()
