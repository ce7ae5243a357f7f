"""Several cells on the same hosts: their names, their conflicts, and how commands on a host find them."""

import dataclasses
import functools
import socket
from pathlib import Path
from typing import Any

import msgspec
import pytest
from click.testing import CliRunner

from agreement.identifiers import MemberId
from replica_manager.cli.root import spare
from replica_manager.config.loader import load
from replica_manager.config.schema import Config
from replica_manager.deploy.errors import DeployError
from replica_manager.deploy.hosts import installed
from replica_manager.deploy.hosts.facts import HostFacts, Package, Request
from replica_manager.deploy.hosts.layout import layout_of, require_deployable
from replica_manager.deploy.hosts.names import HostNames
from replica_manager.deploy.hosts.sharing import claims_of, host_files
from replica_manager.deploy.interface import Options
from replica_manager.deploy.pairs import check_pair
from replica_manager.protocol.addresses import Address
from replica_manager.server import own_name
from tests.replica_manager.deploy.hosts.fake_hosts import TEXT, WIKI, FakeHosts, config_of, deployed


def beside(text: str, other: str = TEXT) -> FakeHosts:
    """Return a new cell on hosts that run the cell `other`."""
    cell, config = FakeHosts(text), config_of(other)
    for name in cell.hosts:
        cell.change(name, claims={config.cell.name: claims_of(config, name)})
    return cell


def test_cells_that_init_writes_for_different_slots_have_nothing_in_common(tmp_path: Path) -> None:
    texts = []
    for slot, name in enumerate(("shop", "shop-2")):
        words = ["init", str(tmp_path / name), "--service", "key-value", "--hosts", "a,b,c", "--slot", str(slot)]
        assert CliRunner().invoke(spare, words).exit_code == 0
        texts.append((tmp_path / name / "spare.toml").read_text())
    assert beside(texts[1], texts[0]).plan().bootstrap
    first, second = (layout_of(config_of(text), Request(""), "a") for text in texts)
    assert not first["host_files"].keys() & second["host_files"].keys()
    assert (first["cell_file"], first["members"]["server-0"]["unit"], first["timers"]) == (
        *("/etc/spare/cell.toml", "spare-server@0.service"),
        ("spare-renew.timer", "spare-backup.timer"),
    )
    one, other = (HostNames.of(config_of(text)) for text in texts)
    assert not set(one.units) & set(other.units)
    assert not other.slice.startswith(one.slice.replace(".slice", "-")), "systemd would nest the slices"


@pytest.mark.parametrize(
    ("text", "cause", "step"),
    [
        (WIKI.replace("slot = 1", ""), "slot 0 on a belongs to the cell shop", "--slot 1"),
        (
            WIKI.replace("b:8700", "b:7900"),
            "port 7900 on b is the management_address of",
            "give public_address another port",
        ),
        (WIKI.replace("c:8800", "c:7700"), "port 7800 on c is the private_address", "give management_address"),
        (WIKI.replace("spare/wiki", "spare/shop/wiki"), "overlaps /var/lib/spare/shop, the state_dir", "set state_dir"),
        (WIKI.replace('spare/w"', 'spare/images"'), "the image_dir of the cell shop", "set image_dir"),
        (WIKI.replace("wiki", "shop"), "cell.slot cannot change: it is 0 on a", "undo the change"),
    ],
)
def test_what_another_cell_has_is_refused(text: str, cause: str, step: str) -> None:
    with pytest.raises(DeployError, match=cause) as refusal:
        beside(text).plan()
    assert step in refusal.value.hint


def test_a_standby_on_the_primarys_hosts_is_checked_before_anything_starts(tmp_path: Path) -> None:
    def cell(name: str, text: str) -> Config:
        (tmp_path / name).write_text(text)
        return load(tmp_path / name)

    primary = cell("shop.toml", TEXT)
    check_pair(primary, cell("wiki.toml", WIKI), Options())
    with pytest.raises(DeployError, match="port 7900 on a") as refusal:
        check_pair(primary, cell("wiki.toml", WIKI.replace(":8", ":7")), Options())
    assert "8800 for private_address" in refusal.value.hint


def test_different_addresses_of_a_host_can_have_the_same_port() -> None:
    shop = TEXT.replace("a:7700", "192.0.2.1:80")
    assert beside(WIKI.replace("a:8700", "192.0.2.2:80"), shop).plan().bootstrap
    with pytest.raises(DeployError, match="port 80 on a"):
        beside(WIKI.replace("a:8700", "a:80"), shop).plan()


def test_two_fronts_need_floating_addresses_or_different_ports() -> None:
    front = '[front]\ndomains = ["a.test"]\ncertificate = "c"\nkey = "c"\n'
    with pytest.raises(DeployError, match=r"port \d+ on a is the \[front\] https?_port of the cell shop"):
        beside(WIKI + front, TEXT + front).plan()
    assert beside(f'{WIKI}{front}address = "192.0.2.2"\n', f'{TEXT}{front}address = "192.0.2.1"\n').plan().bootstrap
    assert beside(f'{WIKI}{front}hosts = ["c", "d"]\n', TEXT + front).plan().bootstrap


def test_a_release_that_cannot_share_a_host_is_neither_installed_nor_joined() -> None:
    cell = beside(TEXT, WIKI)
    old = dataclasses.replace(cell.supplies(), package=Package("spare.deb", "0.2.0", "0", "amd64", False))
    with pytest.raises(DeployError, match="cannot share a with other cells"):
        cell.plan(old)
    assert FakeHosts().plan(old).bootstrap
    cell = FakeHosts(WIKI)
    cell.change("a", first_cell_text=TEXT)
    with pytest.raises(DeployError, match="by an older release"):
        cell.plan()


def test_invalid_claims_make_the_answer_of_a_host_invalid() -> None:
    with pytest.raises(msgspec.ValidationError):
        msgspec.convert({"claims": {"x": {"slot": 1, "addresses": {"no port": ""}}}}, HostFacts)


def test_limits_change_without_a_restart() -> None:
    cell = deployed()
    cell.text += "[resources]\ncpu_percent_max = 150\nmemory_mib_max = 512\ndisk_mib_per_s_max = 2\n"
    cell.deploy()
    assert cell.log == []
    assert host_files(cell.config, "a")["/etc/systemd/system/spare-shop.slice"].splitlines()[-4:] == [
        *("CPUQuota=150%", "MemoryMax=512M"),
        *(f'IO{direction}BandwidthMax="/var/lib/spare/shop" 2097152' for direction in ("Read", "Write")),
    ]
    text = cell.text.replace("[hypervisor]", '[hypervisor]\nuri = "qemu:///system"')
    with pytest.raises(DeployError, match="would not limit the domains"):
        require_deployable(config_of(text), text)


def test_missing_units_are_written_even_if_the_cell_file_is_current() -> None:
    cell = deployed()
    cell.change("b", has_host_files=False)
    assert [name for name, work in cell.plan().hosts.items() if work.cell_file] == ["b"]


def test_a_command_on_a_host_finds_its_cell(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def output(*words: str, cell: str = "") -> str:
        return CliRunner().invoke(spare, words, env={"SPARE_CELL_NAME": cell, "SPARE_CONFIG": None}).output

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(
        "replica_manager.cli.options.installed_cells", functools.partial(installed.installed_cells, tmp_path)
    )
    (first := tmp_path / "cell.toml").write_text(TEXT)
    assert f"{first}: " in output("cell", "check")
    assert "there is no such file" in output("undeploy", "--yes")
    (second := tmp_path / "cells/wiki/cell.toml").parent.mkdir(parents=True)
    second.write_text(WIKI)
    assert f"-c {second} for the cell wiki" in output("cell", "check")
    assert f"{second}: " in output("cell", "check", cell="wiki")
    assert "this host has no cell mail" in output("cell", "check", cell="mail")


def test_a_member_whose_name_is_a_loopback_address_listens_on_all(monkeypatch: pytest.MonkeyPatch) -> None:
    def resolve(name: str, *_: Any, **__: Any) -> list[Any]:
        return [(0, 0, 0, "", ("192.0.2.2" if name == "b" else "127.0.1.1", 0))]

    def bound(text: str, server: int, host: str) -> str:
        return own_name.listening_address(config_of(text), MemberId.server(server), Address(host, 1)).host

    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    monkeypatch.setattr(own_name, "_is_loopback", own_name._is_loopback.__wrapped__)
    assert (bound(TEXT, 0, "a"), bound(TEXT, 1, "b"), bound(TEXT, 0, "localhost")) == ("0.0.0.0", "b", "localhost")
    assert bound(TEXT.replace("a:7800", "192.0.2.1:7800"), 0, "a") == "a"

    cell = FakeHosts()
    cell.change_member("a", "server-0", address="127.0.1.1")
    assert "server 0 listens on all" in cell.plan().notes[0]
    cell.text = TEXT.replace("a:7800", "127.0.1.1:7800")
    with pytest.raises(DeployError, match="which other hosts cannot reach"):
        cell.plan()
