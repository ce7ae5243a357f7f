"""A command trusts the host's authorities, wherever its Python's OpenSSL would look."""

import os
import ssl
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from replica_manager.proxy.gateway.connections import tls_context
from replica_manager.system import host_authorities
from tests.replica_manager.intake.certificates import issue

STORE = Path("/etc/ssl/certs/ca-certificates.crt")
COUNT_AT_EXIT = """
import atexit
from replica_manager.cli import main
from replica_manager.proxy.gateway.connections import tls_context
atexit.register(lambda: print(tls_context(None).cert_store_stats()["x509"]))
main()
"""
pytestmark = [pytest.mark.slow, pytest.mark.needs(str(STORE))]


def trusted(**variables):
    environment = {name: value for name, value in os.environ.items() if not name.startswith("SSL_CERT_")} | variables
    command = [sys.executable, "-c", COUNT_AT_EXIT, "--version"]
    return int(subprocess.check_output(command, env=environment).split()[-1])


def test_the_default_is_the_store_of_the_host():
    assert trusted() == trusted(SSL_CERT_FILE=str(STORE)) > 1


def test_the_user_can_name_another_file(tmp_path):
    issue(tmp_path, names=["shop.test"])
    assert trusted(SSL_CERT_FILE=str(tmp_path / "site.crt")) == 1


def test_children_inherit_no_directory_that_would_make_curl_ignore_their_file(monkeypatch):
    monkeypatch.setattr(os, "environ", {})
    host_authorities.trust_host_authorities()
    assert os.environ == {"SSL_CERT_FILE": str(STORE)}


@pytest.mark.needs("openssl")
def test_the_directory_of_the_host_counts_unless_the_user_names_another(tmp_path, monkeypatch):
    def shake_hands():
        there, back = ssl.MemoryBIO(), ssl.MemoryBIO()
        client = tls_context(None).wrap_bio(back, there, server_hostname="shop.test")
        for side in (client, server.wrap_bio(there, back, server_side=True)):
            with suppress(ssl.SSLWantReadError):
                side.do_handshake()
        client.do_handshake()

    issue(tmp_path, names=["shop.test"])
    subprocess.run(["openssl", "rehash", tmp_path], check=True)
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    server.load_cert_chain(tmp_path / "site.crt", tmp_path / "site.key")
    monkeypatch.setattr(host_authorities, "_DIRECTORY", str(tmp_path))
    monkeypatch.delenv("SSL_CERT_DIR", raising=False)
    shake_hands()
    monkeypatch.setenv("SSL_CERT_DIR", str(tmp_path / "other"))
    with pytest.raises(ssl.SSLCertVerificationError):
        shake_hands()
