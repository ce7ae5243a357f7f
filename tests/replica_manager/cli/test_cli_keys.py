"""`spare keys` on a one-machine cell."""

from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from replica_manager.admin.pki.certificates import key_id_of
from replica_manager.admin.pki.keys import load_certificate
from replica_manager.cli.root import spare
from replica_manager.config.key_files import revoked_keys
from replica_manager.config.loader import load
from replica_manager.config.paths import key_directory
from tests.replica_manager.fake_cell import FILE


def test_the_steps_that_the_error_names_let_an_operator_be_added(tmp_path: Path) -> None:
    file = tmp_path / "spare.toml"

    def keys(*words: str) -> Result:
        return CliRunner().invoke(spare, ["keys", *words], env={"SPARE_CONFIG": str(file)})

    file.write_text(FILE)
    assert keys("init").exit_code == 0
    refused = keys("operator", "add", "alice", "--role", "viewer")
    assert refused.exit_code == 1
    assert "set management_address for each member" in " ".join(refused.stderr.split())

    members = (("server", 0, 7900), ("server", 1, 7901), ("witness", 0, 7950))
    sections = (f'[[{kind}]]\nid = {n}\nmanagement_address = "127.0.0.1:{port}"\n' for kind, n, port in members)
    file.write_text(FILE + "".join(sections))
    assert keys("init").exit_code == 0
    assert "alice is a viewer" in keys("operator", "add", "alice", "--role", "viewer").stdout


@pytest.mark.parametrize("lost", ["server-0.key", "server-0.crt"])
def test_new_keys_for_all_members_revoke_the_former_ones(tmp_path: Path, lost: str) -> None:
    (file := tmp_path / "spare.toml").write_text(FILE)
    assert CliRunner().invoke(spare, ["keys", "issue", "-c", str(file)]).exit_code == 0
    keys = key_directory(load(file))
    former = {key_id_of(load_certificate(path)) for path in keys.glob("*-[0-9].crt")}
    (keys / lost).unlink()
    assert CliRunner().invoke(spare, ["keys", "issue", "--always", "-c", str(file)]).exit_code == 0
    assert (len(former), revoked_keys(keys)) == (3, former)
