"""`spare proxy --postgres-listen`, for a cell that is not running."""

from pathlib import Path

import psycopg
import pytest
from click.testing import CliRunner

from images.services.secrets import create_secret
from replica_manager.admin.pki import keys
from replica_manager.cli.root import spare
from replica_manager.deploy.machine.cell import loopback_members
from replica_manager.deploy.machine.loopback_ports import free_port
from tests.replica_manager.proxy.web_cell import spare_proxy

pytestmark = pytest.mark.slow


@pytest.fixture
def file(tmp_path: Path) -> Path:
    cell = '[cell]\nname = "sql"\nnetwork = "loopback"\n[service]\nimage = "none"\n'
    (tmp_path / "spare.toml").write_text(cell + loopback_members())
    return tmp_path / "spare.toml"


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ("--postgres-listen 127.0.0.1:6432", "secrets/front_key cannot be read"),
        ("--postgres-listen 127.0.0.1:6432 --listen 127.0.0.1:6432", "needs a port of its own"),
        ("--postgres-idle-s 5 --listen 127.0.0.1:6432", "need --postgres-listen"),
    ],
)
def test_a_mistake_is_explained(file: Path, options: str, words: str) -> None:
    assert words in CliRunner().invoke(spare, ["proxy", "-c", str(file), *options.split()]).output


def test_a_client_learns_that_the_cell_is_not_serving(file: Path) -> None:
    create_secret(file.with_name("secrets"), "front_key")
    keys.init(file.with_name("keys"), "sql")
    port, options = free_port(), ("--deadline-s", "1", "--state-dir", str(file.parent))
    with spare_proxy(file, "--postgres-listen", f"127.0.0.1:{port}", *options) as proxy:
        with pytest.raises(psycopg.OperationalError, match="the cell is not serving"):
            psycopg.connect(host="127.0.0.1", port=port, user="app")
        proxy.process.terminate()
        assert proxy.process.wait(60) == 0
