"""The proxy finds its keys among the credentials that systemd passes. tests/hosts uses the real systemd."""

import os
from pathlib import Path

import pytest

from replica_manager.admin.pki.cell_keys import ensure_authorities
from replica_manager.admin.pki.signing_keys import ensure_membership
from replica_manager.client.voting_client import Credentials
from replica_manager.config.loader import load
from replica_manager.config.signing_files import SigningFileError
from replica_manager.deploy.errors import DeployError
from replica_manager.deploy.hosts.front.gateways import as_credentials
from replica_manager.proxy_startup.voting import PREFIX, SOURCE, client_keys
from tests.replica_manager.admin.byzantine.fake_servers import TEXT

UNIT = Path(__file__).parents[3] / "packaging/systemd/spare-proxy.service"


def test_credentials_become_a_key_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert f"LoadCredential={PREFIX[:-1]}:{SOURCE}\n" in UNIT.read_text()
    (tmp_path / "spare.toml").write_text(TEXT)
    config, keys, given = load(tmp_path / "spare.toml"), tmp_path / "keys", tmp_path / "credentials"
    ensure_authorities(config, keys)
    first = ensure_membership(config, keys)
    given.mkdir()
    monkeypatch.setenv("CREDENTIALS_DIRECTORY", str(given))
    with client_keys("proxy", keys) as directory:
        assert directory == keys
    with (
        pytest.raises(SigningFileError, match=r"lacks membership\.json, .* a signing key"),
        client_keys("proxy", given),
    ):
        pass

    for file in (keys / "membership.json", keys / "authority.crt", *(keys / "signing/proxy").iterdir()):
        (given / f"{PREFIX}{file.name}").write_bytes(file.read_bytes())
    (given / f"{PREFIX}site.key").write_text("not a signing key")
    with pytest.raises(SigningFileError, match="lacks handovers"), client_keys("proxy", keys):
        pass
    (given / f"{PREFIX}handovers").write_bytes((keys / "handovers").read_bytes())
    with client_keys("proxy", keys) as directory:
        assert Credentials.read(directory, "proxy").signer.keys == {first.client_keys["proxy"]}
    assert not directory.exists()

    retired = os.urandom(128 * 100)
    for epochs in (2, 100):
        handovers = b"".join(retired[: 128 * epoch] for epoch in range(epochs))
        files = as_credentials({"handovers": handovers, "standby-handovers": handovers})
        assert sum(map(len, files.values())) < 100_000
        assert (files["handovers"] == handovers) == (epochs == 2)
        (given / f"{PREFIX}handovers").write_bytes(files["handovers"])
        with client_keys("proxy", keys) as directory:
            assert (directory / "handovers").read_bytes() == handovers
    with pytest.raises(DeployError, match="the largest is handovers"):
        as_credentials({"handovers": os.urandom(1_000_001)})
