"""The demo, and each way to install in docs/install.md, on a new machine. They run the last commit."""

import re
import shutil
import subprocess

import pytest

from replica_manager.system.release import release
from tests.first_run.__main__ import check
from tests.first_run.machine import CHECKOUT, CLONE, WAYS, Machine

pytestmark = [pytest.mark.needs("mounts", "networks", "mmdebstrap", "systemctl"), pytest.mark.timeout(3600)]
VERSION = f'test "$(cd / && spare --version)" = "spare {release()}"'


@pytest.fixture
def new_machine(tmp_path):
    def create(*arguments):
        machine = Machine(tmp_path / "root", *arguments)
        machine.prepare()
        return machine

    yield create
    shutil.rmtree(tmp_path)


def documented(words):
    """Return the block of commands in the manual that contains `words`."""
    blocks = re.findall(r"```sh\n(.*?)```", (CHECKOUT / "docs/install.md").read_text(), re.DOTALL)
    (block,) = (block for block in blocks if words in block)
    return block


def type_in(machine, *commands):
    """Run commands in one shell, as a user who accepts what apt proposes."""
    (machine.root / "etc/apt/apt.conf.d/99yes").write_text('APT::Get::Assume-Yes "true";\n')
    shell = machine.command("DEBIAN_FRONTEND=noninteractive", "bash", "-ec", "\n".join(commands))
    assert subprocess.run(shell, stdin=subprocess.DEVNULL, check=False).returncode == 0


@pytest.mark.release
@pytest.mark.parametrize("way", WAYS)
def test_the_demo_takes_the_best_form_and_installs_only_for_that(new_machine, way):
    machine = new_machine(way)
    before = machine.debian_packages()

    check(machine, "demo")

    added = machine.debian_packages().keys() - before.keys()
    driver = "libvirt" if way == "root" else "subprocess"
    assert f'"driver": "{driver}"' in (machine.clone / "var/demo/report.json").read_text()
    assert bool(added) == (way == "root")
    assert "mariadb-server" not in added


@pytest.mark.long
def test_the_demo_runs_on_debian_13(new_machine):
    check(new_machine("user", "trixie"), "demo")


@pytest.mark.release
def test_the_quick_tests_pass_on_debian_13_without_root(new_machine):
    check(new_machine("user", "trixie"), "fast-tests")


@pytest.mark.release
def test_installing_in_the_checkout_enables_no_service_and_the_debian_package_installs(new_machine):
    machine = new_machine("root")
    services = machine.enabled_services()

    type_in(machine, "export SPARE_TEST_EVERYTHING=1", documented("make setup\n"), VERSION)
    assert machine.enabled_services() == services

    type_in(machine, documented("make deb"), VERSION)


@pytest.mark.release
def test_an_ordinary_user_without_a_compiler_installs_a_wheel_and_runs_its_demo(new_machine):
    type_in(new_machine("user"), documented("pip wheel"), VERSION, "cd", "spare demo --session-s 10")


@pytest.mark.release
def test_pip_adds_virtual_machines_and_installs_a_compiled_server_from_git(new_machine):
    type_in(
        new_machine("root"),
        "apt-get update",
        documented("pip wheel"),
        documented("[libvirt]"),
        "pip uninstall --yes spare-replication",
        f"cd; URL=file://localhost{CLONE}",
        documented("git+"),
        "python -c 'import libvirt, matplotlib'",
        "python -c 'from replica_manager.system import compiled; assert not compiled.activate()'",
        *(f"spare doctor | grep '^ok *{name}'" for name in ("image builds", "virtual machines", "containers")),
    )


@pytest.mark.release
def test_an_ordinary_user_installs_from_git_and_runs_the_demo(new_machine):
    environment, url = documented("pip wheel").splitlines()[0], f"cd; URL=file://localhost{CLONE}"
    type_in(new_machine("user"), environment, url, documented("git+"), VERSION, "spare demo --session-s 10")
