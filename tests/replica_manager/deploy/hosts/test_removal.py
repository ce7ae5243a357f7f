"""What `spare undeploy` deletes on a host, and what it refuses. The host is a directory; tests/hosts has real ones."""

import json
import shutil
from pathlib import Path
from typing import Any
from unittest.mock import MagicMock, Mock

import pytest
import tomlkit
from click.testing import CliRunner

from replica_manager.admin.pki.cell_keys import ensure_keys
from replica_manager.admin.pki.keys import init
from replica_manager.cli.root import spare
from replica_manager.config.loader import load
from replica_manager.deploy.hosts.removal import removal_layouts
from tests.replica_manager.deploy.hosts.fake_hosts import IMAGE, TEXT
from tests.replica_manager.deploy.hosts.role_modules import load_module

pytestmark = pytest.mark.slow

STATE, CLAIMS = "var/lib/spare/shop", "var/lib/spare/.claims"
SETTINGS = {"etc/spare/cell.toml", "etc/spare/cells/shop/gateway/secret", f"{STATE}/keys/authority.key"}
DATA = {
    *(f"{STATE}/{name}" for name in ("s0/agreement.db", "s0.former-cell-1/x", "log/x", "keys/authority.crt")),
    *("srv/a/s0.g1.qcow2", "srv/a/.spare-cell-s0", f"var/lib/spare/images/{IMAGE}/disk", f"{CLAIMS}/shop.json"),
}
FOREIGN = {
    *(f"{STATE}/backups/shop-1.state", "srv/a/s0.g1.qcow2.copy", "srv/b/s0.g1", "srv/b/.spare-cell-s0"),
    *("var/lib/spare/images/other-0123456789ab/disk", "etc/spare/cells/wiki/cell.toml", f"{CLAIMS}/wiki.json"),
}


class FakeHost:
    """The host `a`, with every path below `root`."""

    def __init__(self, directory: Path) -> None:
        self.root, self.file = directory / "host", directory / "spare.toml"
        self.file.write_text(TEXT.replace("id = 0", 'id = 0\nstorage = ["/srv/a", "/srv/b"]', 1))
        ensure_keys(load(self.file), directory / "keys")
        self.module = load_module("spare_removal")
        self.module.run, self.module.os = Mock(return_value=""), Mock(wraps=self.module.os, sync=Mock())
        for name in ("SYSTEMD", "PROGRAM", "MACHINE_ID", "TIMERS"):
            setattr(self.module, name, self.root / name)
        texts = {f"{STATE}/keys/{path.name}": path.read_text() for path in (directory / "keys").glob("authority.*")}
        texts |= {"srv/a/.spare-cell-s0": "shop 1", "srv/b/.spare-cell-s0": "mail 2", "etc/spare/cell.toml": TEXT}
        texts[f"{CLAIMS}/shop.json"] = json.dumps(self.layout()["member"]["claims"])
        texts[f"{CLAIMS}/wiki.json"] = '{"slot": 1}'
        for name in SETTINGS | DATA | FOREIGN:
            (self.root / name).parent.mkdir(parents=True, exist_ok=True)
            (self.root / name).write_text(texts.get(name, ""))

    def layout(self, purge: bool = False, name: str = "a") -> Any:
        layout = removal_layouts(load(self.file), purge=purge)[name]
        return json.loads(json.dumps(layout | {"authority": ""}).replace('"/', f'"{self.root}/')) | {
            "authority": layout["authority"]
        }

    def remove(self, *, purge: bool = False, is_dry_run: bool = False) -> str:
        steps = [self.module.perform(step, self.layout(purge), is_dry_run=is_dry_run) for step in ("check", "delete")]
        return steps[-1]["progress"].replace(str(self.root), "")

    def files(self) -> set[str]:
        return {str(path.relative_to(self.root)) for path in self.root.rglob("*") if path.is_file()}


@pytest.fixture
def host(tmp_path: Path) -> FakeHost:
    return FakeHost(tmp_path)


def test_data_stays_until_a_purge_and_other_files_always(host: FakeHost) -> None:
    assert host.remove(purge=True, is_dry_run=True).startswith("would delete its units and settings and its data in")
    assert host.files() == SETTINGS | DATA | FOREIGN
    assert host.remove().endswith(f"keeping /srv/a, /srv/b, /var/lib/spare/images, /{STATE}")
    assert (host.files(), host.remove()) == (DATA | FOREIGN, "")
    assert "keeping other files in" in host.remove(purge=True)
    assert (host.files(), host.remove(purge=True)) == (FOREIGN, "")


def test_a_purge_follows_the_host_and_not_an_edited_cell_file(host: FakeHost) -> None:
    host.file.write_text(host.file.read_text().replace("/var/lib/spare/shop", "/srv/b"))
    host.remove(purge=True)
    assert host.files() == FOREIGN


def test_a_key_that_the_workstation_lacks_stays(host: FakeHost) -> None:
    (host.file.parent / "keys/authority.key").unlink()
    host.remove()
    assert f"{STATE}/keys/authority.key" in host.files()


@pytest.mark.parametrize("cause", ["another certificate authority", "has slot 0 here", "nothing shows", "cell mail"])
def test_the_files_of_another_cell_are_refused(host: FakeHost, cause: str) -> None:
    keys = host.file.parent / "keys"
    if cause == "another certificate authority":
        keys.rename(keys.with_name("former"))
        init(keys, "shop")
    elif cause == "has slot 0 here":
        (host.root / CLAIMS / "wiki.json").write_text('{"slot": 0}')
    elif cause == "nothing shows":
        (host.root / CLAIMS / "shop.json").unlink()
        (host.root / STATE / "keys/authority.crt").unlink()
    else:
        (host.root / "etc/spare/cell.toml").write_text(TEXT.replace("shop", "mail"))
    before = host.files()
    with pytest.raises(host.module.Failure, match=cause):
        host.remove(purge=True)
    assert host.files() == before


def test_the_command_needs_consent_known_hosts_and_the_keys(host: FakeHost) -> None:
    def refusal(*words: str) -> str:
        result = CliRunner().invoke(spare, ["undeploy", "-c", str(host.file), *words])
        assert result.exit_code
        return result.output

    assert "pass --yes" in refusal("--purge")
    assert "its hosts are c, a, b" in refusal("--yes", "--without", "d")
    (host.file.parent / "keys/authority.crt").unlink()
    assert "the cell's keys are not in" in refusal("--yes")


@pytest.mark.parametrize("purge", [False, True])
def test_secrets_of_the_repository_stay_unless_the_workstation_has_them(host: FakeHost, purge: bool) -> None:
    there, here = host.root / "etc/spare/cells/shop/backup", host.file.parent / "backup-keys"
    for directory in (there, here):
        directory.mkdir()
        (directory / "ssh-key").write_text("the same")
        (directory / "environment").write_text(directory.name)
    (there / "password").write_text("the last copy")
    assert "backup/environment, of which the workstation has no copy" in host.remove(purge=purge)
    kept = {f"etc/spare/cells/shop/backup/{name}" for name in ("password", "environment")}
    assert host.files() - DATA == FOREIGN | kept
    shutil.copytree(there, here, dirs_exist_ok=True)
    host.remove(purge=purge)
    assert not there.parent.exists()


@pytest.mark.parametrize(
    ("name", "file"), [("front", "gateway/cell.toml"), ("front", "cell.toml"), ("a", "gateway/cell.toml")]
)
def test_a_namesake_with_other_servers_is_refused(host: FakeHost, name: str, file: str) -> None:
    (host.file.parent / "keys/gateway-hosts").write_text("front\n")
    deployed, text = host.root / "etc/spare/cells/shop" / file, TEXT
    for server in load(host.file).server:
        deployed.write_text(text)
        host.module.check(host.layout(name=name))  # one common server is enough
        text = text.replace(server.private_address, f"production-{server.id}.test:7100")
    deployed.write_text(text)
    with pytest.raises(host.module.Failure, match="another cell named shop, with servers at production-0"):
        host.module.check(host.layout(name=name))


def test_a_server_is_asked_to_stop_before_it_gets_sigterm(host: FakeHost) -> None:
    calls = MagicMock()
    host.module.run, host.module.socket, host.module.subprocess = calls.run, calls.socket, Mock()
    calls.run.return_value = unit = "spare-server@0.service"
    host.module.perform("servers", host.layout(), is_dry_run=True)
    calls.socket.socket.assert_not_called()
    host.module.perform("servers", host.layout(), is_dry_run=False)
    connection = calls.socket.socket.return_value.__enter__.return_value
    connection.connect.assert_called_once_with(f"{host.root}/run/spare/shop/s0/control.sock")
    assert json.loads(connection.sendall.call_args.args[0])["method"] == "stop"
    assert calls.mock_calls[-1].args == ("systemctl", "stop", unit)


def test_storage_and_images_may_be_in_the_state_directory_itself(host: FakeHost) -> None:
    text = host.file.read_text().replace('"/srv/a"', f'"/{STATE}"')
    document: Any = tomlkit.parse(text)
    document.setdefault("hypervisor", {})["image_dir"] = f"/{STATE}"
    host.file.write_text(tomlkit.dumps(document))
    (host.root / CLAIMS / "shop.json").write_text(json.dumps(host.layout()["member"]["claims"]))
    for name in ("srv/a/s0.g1.qcow2", "srv/a/.spare-cell-s0", f"var/lib/spare/images/{IMAGE}"):
        shutil.move(host.root / name, host.root / STATE)
    host.remove(purge=True)
    assert host.files() == FOREIGN


def test_the_swap_file_goes_without_a_purge(host: FakeHost) -> None:
    (file := host.root / f"{STATE}.swapfile").touch()
    assert "its swap file" in host.remove(is_dry_run=True)
    assert file.exists()
    assert "its swap file" in host.remove()
    assert host.files() == DATA | FOREIGN


@pytest.mark.parametrize("member", ["s0", "s0.former-cell-1"])
def test_a_purge_deletes_only_the_domains_disks_from_a_mounted_disk(host: FakeHost, member: str) -> None:
    claims = json.loads((file := host.root / CLAIMS / "shop.json").read_text())
    claims["directories"][f"{host.root}/{STATE}/s0/my disk/a"] = "storage"
    file.write_text(json.dumps(claims))
    (disk := host.root / STATE / member / "my disk").joinpath("a").mkdir(parents=True)
    for name in ("a/s0.g1.qcow2", "accounts.db"):
        (disk / name).touch()
    host.module.mount_points = lambda: [("8:16", disk)]
    assert "keeping other files in" in host.remove(purge=True)
    assert host.files() == {*FOREIGN, f"{STATE}/{member}/my disk/accounts.db"}


def test_other_files_stay_on_a_disk_that_is_a_members_directory(host: FakeHost) -> None:
    (host.root / STATE / "s0/accounts.db").touch()
    host.module.mount_points = lambda: [("8:16", host.root / STATE / "s0")]
    host.remove(purge=True)
    assert host.files() == {*FOREIGN, f"{STATE}/s0/accounts.db"}


@pytest.mark.parametrize("point", [STATE, f"{STATE}/s0", "srv"])
def test_a_purge_needs_the_disks_that_fstab_names(host: FakeHost, point: str) -> None:
    (fstab := host.file.with_name("fstab")).write_text(f"/dev/sdb {host.root / point} ext4 nofail 0 0\n")
    host.module.absent_mount.__globals__["FSTAB"] = fstab
    with pytest.raises(host.module.Failure, match="not mounted"):
        host.remove(purge=True)
    assert host.files() == SETTINGS | DATA | FOREIGN
    host.remove()
    assert host.files() == DATA | FOREIGN
