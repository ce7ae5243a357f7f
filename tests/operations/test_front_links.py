"""Real servers of a cell with `[front]` accept a proxy with a key, and offer no other way to the service."""

import socket
from contextlib import closing
from http.client import HTTPConnection

import pytest

from replica_manager.admin.pki.proxies import list_proxies
from replica_manager.protocol.addresses import Address, parse_address
from replica_manager.protocol.framed_messages import OpenClient, encode
from tests.replica_manager.hosts_cell import TIMEOUT_S, running_hosts_cell, wait_until
from tests.replica_manager.proxy.web_cell import spare_proxy

pytestmark = pytest.mark.long

FRONT = """listen = "http"
[front]
domains = ["shop.test"]
certificate = "site.pem"
key = "site.pem"
"""


def post(address: Address) -> int:
    with closing(HTTPConnection(*address, timeout=TIMEOUT_S)) as connection:
        connection.request("POST", "/token")
        return connection.getresponse().status


def test_only_a_proxy_with_a_valid_key_reaches_the_service(
    monkeypatch: pytest.MonkeyPatch, pytestconfig: pytest.Config
) -> None:
    monkeypatch.setenv("PYTHONPATH", str(pytestconfig.rootpath))
    with running_hosts_cell(FRONT, "tests.replica_manager.proxy.token_service") as cell:
        for server in cell.config.server:
            with pytest.raises(ConnectionRefusedError):
                socket.create_connection(parse_address(server.public_address))
            with socket.create_connection(parse_address(server.framed_address), TIMEOUT_S) as plain:
                plain.sendall(encode(OpenClient(1)))
                assert plain.recv(1) == b""

        assert cell.spare("keys", "proxy", "add", "web").returncode == 0
        (key,) = list_proxies(cell.keys)
        as_operator = cell.spare("recover", SPARE_OPERATOR=str(key.file))
        assert as_operator.returncode != 0, as_operator.stdout
        options = ("--link-key", str(key.file), "--deadline-s", "5", "--state-dir", str(cell.root))
        with spare_proxy(cell.config.path, *options) as proxy:
            assert post(proxy.address) == 200
            assert "revoked web on 3 of 3 members" in cell.spare("keys", "proxy", "revoke", "web").stdout
            wait_until(lambda: proxy.lines.count("proxy/web is revoked") == 2, "both servers refuse the proxy")
            assert post(proxy.address) == 503
        assert "revoked" in cell.spare("keys", "proxy", "list").stdout
