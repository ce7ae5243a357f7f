"""With `--drain-s`, a proxy that stops lets its load balancer notice that first."""

import signal
import socket
import time
from pathlib import Path

import pytest

from replica_manager.admin.pki import keys
from replica_manager.config.loader import load
from replica_manager.config.paths import key_directory
from replica_manager.deploy.machine.loopback_ports import free_port
from replica_manager.protocol.addresses import Address
from replica_manager.proxy.listeners import UNUSED_S
from tests.replica_manager.proxy.web_cell import fetch, spare_proxy
from tests.waiting import until

CELL = '[cell]\nname = "drain"\nnetwork = "loopback"\n[service]\nimage = "none"\n'


@pytest.mark.slow
def test_the_proxy_fails_its_check_but_serves_until_it_is_unused(tmp_path: Path) -> None:
    servers = (f'[[server]]\nid = {one}\npublic_address = "127.0.0.1:{free_port()}"\n' for one in range(2))
    (file := tmp_path / "spare.toml").write_text(CELL + "".join(servers))
    keys.init(key_directory(load(file)), "drain")
    status = Address("127.0.0.1", free_port())
    with spare_proxy(file, "--metrics-listen", status.text, "--drain-s", "600", "--state-dir", str(tmp_path)) as proxy:
        with socket.create_connection(proxy.address) as upload:
            upload.sendall(b"PUT / HTTP/1.1\r\n")
            proxy.process.send_signal(signal.SIGTERM)
            until(lambda: "the proxy is stopping" in fetch(status, "/healthz")[1], "the failed check")
            time.sleep(UNUSED_S + 0.2)
            assert fetch(proxy.address, "/", "CONNECT")[0] == 501  # the proxy's own answer, for no server runs
        assert proxy.process.wait(60) == 0
