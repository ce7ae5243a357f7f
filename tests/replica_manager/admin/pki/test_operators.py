"""Operators' certificates on a workstation, the files for each host, and the default management addresses."""

import datetime
from pathlib import Path

import msgspec
import pytest

from replica_manager.admin import connections
from replica_manager.admin.pki import keys, operators
from replica_manager.admin.pki.cell_keys import ensure_keys, host_files, replace_member_key
from replica_manager.admin.pki.errors import KeysError
from replica_manager.admin.pki.keys import utc_now
from replica_manager.config.loader import load
from replica_manager.config.member_addresses import management_addresses
from replica_manager.config.paths import key_directory
from replica_manager.config.schema import Config
from tests.replica_manager.hosts_cell import S0, S1, W0

FILE = """
cell = {name = "c", kind = "hosts"}
service = {command = ["true", "{channel}"]}
hypervisor = {driver = "subprocess", isolation = "none"}
witness = [{id = 0, host = "c", private_address = "10.0.0.3:7800", management_address = "10.1.0.3:9000"}]
server = [
  {id = 0, host = "a", public_address = "10.1.0.1:80", private_address = "10.0.0.1:7800"},
  {id = 1, host = "b", public_address = "10.1.0.2:7900", private_address = "10.0.0.2:7800"},
]
"""


@pytest.fixture
def config(tmp_path: Path) -> Config:
    (tmp_path / "keys").mkdir()
    (tmp_path / "spare.toml").write_text(FILE)
    found = load(tmp_path / "spare.toml")
    ensure_keys(found, key_directory(found))
    return found


@pytest.fixture
def directory(config: Config) -> Path:
    return config.path.parent / "keys"


def test_the_default_management_port_yields_to_a_configured_port(config: Config) -> None:
    assert management_addresses(config) == {S0: ("10.0.0.1", 7900), W0: ("10.1.0.3", 9000)}
    assert b"management_address" not in msgspec.json.encode(config.server), "release 0.1.0 reads this as cell.json"


def test_the_first_operator_is_an_admin_and_another_can_be_selected(
    config: Config, directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert connections.own_role(config) == "admin"
    file = operators.add_operator(directory, "c", "vera", "viewer")
    assert file.stat().st_mode & 0o777 == 0o600
    for choice in ("vera", str(file)):
        monkeypatch.setenv("SPARE_OPERATOR", choice)
        assert connections.own_role(config) == "viewer"


@pytest.mark.parametrize("name", ["", "../x", "a/b", "Bob", "server-0", "x" * 65, "a\n", "é"])
def test_an_invalid_name_is_refused(directory: Path, name: str) -> None:
    with pytest.raises(KeysError, match="not a valid name"):
        operators.add_operator(directory, "c", name, "viewer")


def test_an_operator_keeps_key_and_role_until_revoked(directory: Path) -> None:
    def add(role: str) -> operators.Operator:
        return operators.read_operator(operators.add_operator(directory, "c", "bob", role))

    first = add("admin")
    assert add("admin").key_id == first.key_id
    with pytest.raises(KeysError, match="revoke bob' first"):
        add("viewer")
    with pytest.raises(KeysError, match="this command acts as bob"):
        operators.revoke_operator(directory, "c", "bob", in_use=first.file)
    operators.revoke_operator(directory, "c", "bob", in_use=directory / "operator.pem")
    assert [operators.state_of(one, directory) for one in (first, add("viewer"))] == ["revoked", "valid"]


def test_only_the_default_operator_is_renewed(directory: Path) -> None:
    own = operators.read_operator(directory / "operator.pem")
    bob = operators.read_operator(operators.add_operator(directory, "c", "bob", "admin"))
    assert operators.renew_operator(directory, "c") == []
    assert operators.renew_operator(directory, "c", utc_now() + datetime.timedelta(days=300)) == [own.name]
    after = operators.read_operator(own.file)
    assert (after.key_id, after.expires > own.expires) == (own.key_id, True)
    assert operators.read_operator(bob.file) == bob


def test_no_host_gets_an_operators_key_and_only_servers_can_renew(directory: Path) -> None:
    common = {"authority.crt", "operator-authority.pem"}
    assert {one.name for one in host_files(directory, W0)} == {*common, "witness-0.crt", "witness-0.key"}
    assert {one.name for one in host_files(directory, S1)} == {*common, "server-1.crt", "server-1.key", "authority.key"}


def test_renewal_keeps_a_members_key_and_replacement_revokes_it(config: Config, directory: Path) -> None:
    file = directory / "server-1.key"
    first = file.read_bytes()
    assert S1 in keys.renew(directory, "c", now=utc_now() + datetime.timedelta(days=70))
    assert S1 in keys.renew(directory, "c", always=True)
    assert file.read_bytes() == first
    replace_member_key(config, directory, S1)
    assert file.read_bytes() != first
    assert [one.parent.name for one in host_files(directory, S0)].count("revoked") == 1


def test_no_authority_is_created_beside_a_colleagues_certificate(config: Config, directory: Path) -> None:
    colleague = directory.with_name("colleague")
    colleague.mkdir()
    (colleague / "operator.pem").write_bytes(operators.add_operator(directory, "c", "bob", "admin").read_bytes())
    with pytest.raises(KeysError, match="only an operator's certificate"):
        ensure_keys(config, colleague)
    assert [one.name for one in colleague.iterdir()] == ["operator.pem"]
