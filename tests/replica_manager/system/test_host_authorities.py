"""A command trusts the host's authorities, wherever its Python's OpenSSL would look."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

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
