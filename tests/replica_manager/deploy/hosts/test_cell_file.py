"""New cell files, the move of a member in one, and what a workstation reads for a deployment."""

import dataclasses
import os
from pathlib import Path

import pytest
from click.testing import CliRunner

from agreement.identifiers import MemberId
from replica_manager.admin.connections import operator_context
from replica_manager.admin.local_catalog import local_catalog
from replica_manager.cli.image import site_catalog
from replica_manager.cli.init import init
from replica_manager.cli.options import Settings
from replica_manager.cli.root import spare
from replica_manager.config.loader import examine
from replica_manager.config.schema import Config
from replica_manager.deploy.errors import DeployError
from replica_manager.deploy.hosts.cell_file import Host, move_member
from replica_manager.deploy.hosts.facts import Request
from replica_manager.deploy.hosts.layout import referenced_files, require_deployable
from replica_manager.deploy.hosts.workstation import _is_outdated, catalog_directory, read_package
from replica_manager.protocol.control_errors import NoCertificate
from replica_manager.system.durable_files import rewrite_file
from tests.replica_manager.deploy.hosts.fake_hosts import IMAGE, TEXT, FakeHosts, config_of

SERVER = MemberId.server(1)


def run_init(directory: Path, *words: str) -> str:
    return CliRunner().invoke(init, [str(directory), *words], catch_exceptions=False, **spare.context_settings).output


@pytest.mark.parametrize("service", ["key-value", "rubis-mariadb", "dokuwiki"])
@pytest.mark.parametrize("driver", ["libvirt", "subprocess"])
@pytest.mark.parametrize("hosts", [(), ("--hosts", "a,b,c")])
def test_a_new_cell_file_has_no_findings(tmp_path: Path, service: str, driver: str, hosts: tuple[str, ...]) -> None:
    output = run_init(tmp_path / "Shop 1", "--service", service, "--driver", driver, *hosts)
    config, report = examine(tmp_path / "Shop 1" / "spare.toml")
    assert (report.findings, config.cell.name, config.service.image) == ([], "shop-1", service)
    assert "spare deploy" in output


def test_five_hosts_in_any_notation_tolerate_two_faults(tmp_path: Path) -> None:
    run_init(tmp_path, "--service", "key-value", "--hosts", "A.example, ops@192.0.2.1,2001:db8::1,me@[2001:db8::2],e,")
    config, _ = examine(tmp_path / "spare.toml")
    assert config.cell.f == 2
    assert [(one.private_address, one.ssh) for one in (*config.server, *config.witness)] == [
        ("a.example:7800", ""),
        ("192.0.2.1:7800", "ops@192.0.2.1"),
        ("[2001:db8::1]:7800", ""),
        ("[2001:db8::2]:7800", "me@2001:db8::2"),
        ("e:7800", ""),
    ]


@pytest.mark.parametrize(
    ("hosts", "cause"),
    [
        ("a", "at least 3; got 1"),
        ("a,b,c,d", "odd number"),
        (",", "names no host"),
        ("a,b,root@A", "a is listed twice"),
        ("a:22,b,c", "has a port"),
        ("-oX@a,b,c", "not a valid user"),
        ('a",b,c', "not a valid host"),
        ("localhost,b,c", "cannot be reached from other hosts"),
    ],
)
def test_unsuitable_hosts_leave_no_file(tmp_path: Path, hosts: str, cause: str) -> None:
    with pytest.raises(DeployError, match=cause):
        run_init(tmp_path / "new", "--service", "dokuwiki", f"--hosts={hosts}")
    assert list(tmp_path.iterdir()) == []


def test_metrics_are_exposed_only_on_request_and_follow_a_move(tmp_path: Path) -> None:
    def addresses(config: Config) -> list[str]:
        return [one.admin_address for one in (*config.server, *config.witness)]

    assert "needs --hosts" in run_init(tmp_path, "--service", "key-value", "--expose-metrics")
    run_init(tmp_path / "closed", "--service", "key-value", "--hosts", "a,b,c")
    assert all(one.startswith("127.0.0.1:") for one in addresses(examine(tmp_path / "closed/spare.toml")[0]))
    run_init(tmp_path, "--service", "key-value", "--hosts", "2001:db8::1,b,c", "--expose-metrics")
    moved = move_member((tmp_path / "spare.toml").read_text(), SERVER, Host("d"))
    assert addresses(config_of(moved)) == ["[2001:db8::1]:7300", "d:7300", "c:7350"]


def test_a_workstation_without_keys_is_told_where_they_belong(tmp_path: Path) -> None:
    run_init(tmp_path, "--service", "key-value", "--hosts", "a,b,c")
    with pytest.raises(NoCertificate, match=f"{tmp_path}/keys/operator.pem") as caught:
        operator_context(examine(tmp_path / "spare.toml")[0])
    assert "spare deploy" in caught.value.hint


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
@pytest.mark.parametrize("newline", ["\n", "\r\n"])
def test_an_edit_keeps_text_and_owner(tmp_path: Path, encoding: str, newline: str) -> None:
    path, text, owner = tmp_path / "spare.toml", "# caf\u00e9\n" + TEXT, os.getuid() or 1234
    path.write_text(text, encoding, newline=newline)
    os.chown(path, owner, -1)
    rewrite_file(path, move_member(text, SERVER, Host("d")).encode())
    assert path.read_bytes() == text.replace('"b', '"d').encode()
    assert path.stat().st_uid == owner


def test_a_description_that_is_newer_than_its_image_is_noted(tmp_path: Path) -> None:
    cell, image = FakeHosts(), tmp_path / IMAGE
    survey = dataclasses.replace(cell.survey(), request=Request(str(tmp_path / "spare.toml")))
    image.mkdir()
    os.utime(image, (1, 1))
    assert not _is_outdated(survey, image)
    for name, is_outdated in (("other", False), ("kv", True)):
        (tmp_path / "service.toml").write_text(f'name = "{name}"')
        assert _is_outdated(survey, image) == is_outdated
    os.utime(tmp_path / "service.toml", (0, 0))
    assert not _is_outdated(survey, image)
    assert "spare image build ." in cell.plan(dataclasses.replace(cell.supplies(), is_description_newer=True)).notes[-1]


def test_a_workstation_builds_into_the_catalog_that_it_deploys(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SPARE_DATA_DIR", str(tmp_path / "data"))
    (tmp_path / "data/images" / IMAGE).mkdir(parents=True)
    (tmp_path / "spare.toml").write_text(TEXT.replace("/var/lib/spare/images", f"{tmp_path}/own"))
    config, _ = examine(tmp_path / "spare.toml")
    assert local_catalog(config).directory == tmp_path / "own", "a server has no keys next to its cell file"
    for created, expected in (("keys", "data/images"), ("own", "own")):
        (tmp_path / created).mkdir()
        built = site_catalog(Settings(), None, tmp_path).directory
        assert built == catalog_directory(Request(""), config) == tmp_path / expected


def test_an_existing_cell_file_is_kept(tmp_path: Path) -> None:
    (tmp_path / "spare.toml").write_text("mine")
    with pytest.raises(DeployError, match="already exists"):
        run_init(tmp_path, "--service", "key-value")
    assert (tmp_path / "spare.toml").read_text() == "mine"


def test_a_move_keeps_comments_ports_local_addresses_and_the_user() -> None:
    text = TEXT.replace('host = "b"', 'host = "b"  # rack 2\nssh = "ops@b"\nadmin_address = "127.0.0.1:1"')
    moved = move_member(text, SERVER, Host("2001:db8::7"))
    assert moved == text.replace('"b:', '"[2001:db8::7]:').replace('b"', '2001:db8::7"')
    assert move_member(moved, SERVER, Host("2001:db8::7")) == moved


def test_a_server_on_two_networks_needs_both_new_addresses() -> None:
    text = TEXT.replace("b:7700", "192.0.2.2:80")
    with pytest.raises(DeployError, match="different addresses"):
        move_member(text, SERVER, Host("d"))
    moved = config_of(move_member(text, SERVER, Host("d"), "10.0.0.4", "192.0.2.4")).server[1]
    assert (moved.host, moved.private_address, moved.public_address) == ("d", "10.0.0.4:7800", "192.0.2.4:80")


def test_a_move_to_the_address_of_another_member_is_refused() -> None:
    with pytest.raises(DeployError, match="is also used by"):
        move_member(TEXT, SERVER, Host("c"))


@pytest.mark.parametrize(
    ("old", "new", "cause"),
    [
        ('"/var/lib/spare/shop"', '"~/shop"', "state_dir must be an absolute path"),
        ('image_dir = "/var/lib/spare/images"', "", "image_dir must be an absolute path"),
        ('kind = "hosts"', "", "one-machine cell"),
        ("[cell]", '[cell]\nruntime_dir = "/tmp/x"', "below /run/spare"),
        ('kind = "hosts"', r'kind = "host\x73"', "needs TOML 1.1"),
    ],
)
def test_a_cell_file_that_the_units_cannot_run_is_refused(old: str, new: str, cause: str) -> None:
    text = TEXT.replace(old, new)
    with pytest.raises(DeployError, match=cause):
        require_deployable(config_of(text), text)


def test_a_fencing_command_that_servers_would_not_find_is_refused() -> None:
    text = TEXT.partition("[[witness]]")[0].replace("[cell]", '[cell]\nwitnesses = 0\nfencing = "./off now"')
    with pytest.raises(DeployError, match=r"would not find the fencing command \./off"):
        require_deployable(config_of(text), text)


def test_only_files_with_relative_paths_are_copied() -> None:
    text = TEXT + '[http]\ntls_certificate = "/etc/ssl/a.pem"\ntls_key = "tls/key.pem"\n[alarm]\ncommand = ["./page"]\n'
    assert referenced_files(config_of(text)) == [Path("tls/key.pem"), Path("page")]


@pytest.mark.parametrize("content", [b"", b"text", b"!<arch>\n", b"!<arch>\n" + (b" " * 48 + b"0".ljust(12)) * 2])
def test_a_file_that_is_no_package_is_refused(tmp_path: Path, content: bytes) -> None:
    (tmp_path / "x.deb").write_bytes(content)
    with pytest.raises(DeployError, match=r"x\.deb cannot be deployed"):
        read_package(tmp_path / "x.deb")
