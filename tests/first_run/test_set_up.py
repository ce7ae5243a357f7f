"""Set-up leaves the machine's services as they were, and refuses an environment that cannot work."""

import os
import runpy
import signal
import subprocess
import sysconfig
from pathlib import Path
from types import SimpleNamespace

import pytest

system_packages = SimpleNamespace(**runpy.run_path(str(Path(__file__).parents[2] / "packaging/system_packages.py")))
python_packages = SimpleNamespace(**runpy.run_path(str(Path(__file__).parents[2] / "packaging/python_packages.py")))
WANTS = "systemd/system/multi-user.target.wants"


@pytest.fixture
def policy(tmp_path):
    (tmp_path / "usr/sbin").mkdir(parents=True)
    return tmp_path / "usr/sbin/policy-rc.d"


def write(path, text=""):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    path.chmod(0o755)
    return path


def link(root, *names, target=None):
    """Enable services. Without `target`, also install their files as a package does."""
    for name in names:
        path = root / "etc" / name
        file = f"etc/init.d/{path.name[3:]}" if name[:2] == "rc" else f"lib/systemd/{name.split('/')[1]}/{path.name}"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.symlink_to(target or write(root / file))


def links(root):
    return {str(path.relative_to(root / "etc")) for path in root.rglob("*") if path.is_symlink()}


def test_new_services_are_disabled_and_those_of_the_user_stay_even_if_an_upgrade_moves_them(tmp_path, policy):
    link(tmp_path, f"{WANTS}/own.service", "rc2.d/S01own")

    with system_packages.services_unchanged(tmp_path):
        assert subprocess.run([policy, "own", "restart"], check=False).returncode == 101
        link(tmp_path, f"{WANTS}/new.service", "systemd/user/sockets.target.wants/new.socket", "rc2.d/S01new")
        link(tmp_path, "systemd/system/masked.service", target=os.devnull)
        (tmp_path / "etc/rc2.d/S01own").rename(tmp_path / "etc/rc2.d/S02own")

    assert links(tmp_path) == {f"{WANTS}/own.service", "rc2.d/S02own", "rc2.d/K01new", "systemd/system/masked.service"}
    assert not policy.exists()


def test_the_links_that_a_removed_package_has_left_do_not_enable_it_again(tmp_path, policy):
    link(tmp_path, f"{WANTS}/removed.service", "rc2.d/S01removed")
    (unit := tmp_path / "lib/systemd/system/removed.service").unlink()
    (script := tmp_path / "etc/init.d/removed").chmod(0o644)

    with system_packages.services_unchanged(tmp_path):
        write(unit)
        write(script)

    assert links(tmp_path) == {"rc2.d/K01removed"}


def test_units_that_are_not_from_a_package_stay_enabled(tmp_path, policy):
    link(tmp_path, f"{WANTS}/etcd.service", target=write(tmp_path / "etc/systemd/system/etcd.service"))

    with system_packages.services_unchanged(tmp_path):
        write(tmp_path / "lib/systemd/system/etcd.service")
        link(tmp_path, f"{WANTS}/snap-core-2.mount", target=write(tmp_path / "etc/systemd/system/snap-core-2.mount"))

    assert links(tmp_path) == {f"{WANTS}/etcd.service", f"{WANTS}/snap-core-2.mount"}


def test_the_postgresql_service_of_the_user_does_not_start_a_new_cluster(tmp_path, policy):
    link(tmp_path, f"{WANTS}/postgresql.service")
    own = write(tmp_path / "etc/postgresql/13/main/start.conf", "auto\n")

    with system_packages.services_unchanged(tmp_path):
        new = write(tmp_path / "etc/postgresql/15/main/start.conf", "# auto: start\nauto\n")

    assert (own.read_text(), new.read_text()) == ("auto\n", "# auto: start\nmanual\n")


@pytest.mark.parametrize("has_data", [False, True])
def test_mariadb_is_not_installed_over_the_data_of_another_server(tmp_path, has_data):
    (tmp_path / "var/lib/mysql").mkdir(parents=True)
    if has_data:
        write(tmp_path / "var/lib/mysql/ibdata1")

    assert (
        list(system_packages.occupied_directories(["curl", "mariadb-server"], tmp_path))
        == ["mariadb-server"] * has_data
    )
    assert not system_packages.occupied_directories(["curl"], tmp_path)


def test_a_failed_installation_enables_nothing_and_restores_the_policy_of_the_user(tmp_path, policy):
    policy.write_text("own")

    @system_packages.services_unchanged(tmp_path)
    def install():
        link(tmp_path, f"{WANTS}/new.service")
        raise OSError

    with pytest.raises(OSError):
        install()

    assert (links(tmp_path), policy.read_text()) == (set(), "own")


def test_ctrl_c_takes_effect_after_the_installation():
    steps = []
    previous = signal.signal(signal.SIGINT, lambda *_: steps.append("interrupted"))
    try:
        with system_packages.signals_deferred():
            signal.raise_signal(signal.SIGINT)
            steps.append("installed")
    finally:
        signal.signal(signal.SIGINT, previous)

    assert steps == ["installed", "interrupted"]


def test_a_moved_checkout_is_told_to_delete_its_environment(tmp_path, monkeypatch):
    (tmp_path / "former/.venv").mkdir(parents=True)
    monkeypatch.chdir(tmp_path / "former")
    for _ in range(2):
        python_packages.refuse_moved_environment()
    (tmp_path / "former").rename(tmp_path / "current")

    with pytest.raises(SystemExit, match=r"former/\.venv; delete \.venv"):
        python_packages.install_checkout()


@pytest.mark.parametrize("version", ["3.11", sysconfig.get_python_version()])
def test_only_an_environment_of_another_python_is_removed(tmp_path, monkeypatch, version):
    monkeypatch.chdir(tmp_path)
    assert not python_packages.remove_other_environment()
    library = write(tmp_path / f".venv/lib/python{version}/site-packages/sample.py")

    assert python_packages.remove_other_environment() == (version == "3.11")
    assert library.exists() == (tmp_path / ".venv").exists() == (version != "3.11")


@pytest.mark.needs("dpkg-query")
def test_an_installed_substitute_counts_as_the_package_that_it_provides(tmp_path, monkeypatch):
    entry = "Package: {}\nStatus: {}\nVersion: 1\nArchitecture: all\nProvides: {}\n\n".format
    installed = entry("containerd.io", "install ok installed", "containerd, runc (= 1)")
    write(tmp_path / "status", installed + entry("make-guile", "deinstall ok config-files", "make"))
    monkeypatch.setitem(system_packages._ENVIRONMENT, "DPKG_ADMINDIR", str(tmp_path))

    assert system_packages.missing(["containerd.io", "runc", "make-guile", "make"]) == ["make-guile", "make"]


@pytest.mark.slow
@pytest.mark.needs("apt-cache")
def test_libraries_have_the_names_of_this_distribution():
    libraries = system_packages.libraries_of("apt")

    assert any(name.startswith("libapt-pkg") for name in libraries)
    assert not system_packages.missing(libraries)


@pytest.mark.slow
@pytest.mark.needs("apt-get")
def test_a_broken_source_is_reported_and_the_others_are_used(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    write(tmp_path / "good/Packages", "Package: sample\nVersion: 1\nArchitecture: all\n\n")
    write(tmp_path / "etc/apt/sources.list", f"deb file:{tmp_path}/gone ./\ndeb [trusted=yes] file:{tmp_path}/good ./")
    write(tmp_path / "var/lib/dpkg/status")
    for directory in ("var/lib/apt/lists/partial", "var/cache/apt", "etc/apt/apt.conf.d"):
        (tmp_path / directory).mkdir(parents=True)
    settings = write(tmp_path / "apt.conf", f'Dir "{tmp_path}";')
    monkeypatch.setitem(system_packages._ENVIRONMENT, "APT_CONFIG", str(settings))

    system_packages.update()

    assert "gone ./ Release' does not have a Release file" in capsys.readouterr().err
    assert "Package: sample" in system_packages._ask("apt-cache", "show", "sample")
