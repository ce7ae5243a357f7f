"""`spare keys operator add` on a one-machine cell."""

from pathlib import Path

from click.testing import CliRunner, Result

from replica_manager.cli.root import spare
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
