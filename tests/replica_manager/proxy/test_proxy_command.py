"""`spare proxy` reports a mistake in one sentence, before it serves anything."""

import os
import socket
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import TextIO

import pytest

from replica_manager.admin.pki import keys
from replica_manager.admin.pki.proxies import list_proxies
from replica_manager.cli.exit_codes import ExitCode
from replica_manager.cli.output import progress
from replica_manager.config.loader import load
from replica_manager.deploy.machine.loopback_ports import free_port
from replica_manager.proxy_startup.link_key import default_link_key
from tests.replica_manager.config.examples import HOSTS, SMALLEST
from tests.replica_manager.proxy.refused_start import refusal


def test_hosts_without_a_framed_port_are_no_cell_for_a_proxy(tmp_path: Path) -> None:
    """The hint names the key."""
    http = HOSTS.replace('image = "key-value"', 'image = "key-value"\nlisten = "http"')
    words, code = refusal(tmp_path, http, "--listen", "127.0.0.1:1")
    assert code == ExitCode.ERROR
    assert "no port for the framed protocol" in words
    assert "`framed_address`" in words


@pytest.mark.parametrize("listen", ["8080", "x:0", "[::1:80"])
def test_an_invalid_address_is_a_usage_error(tmp_path: Path, listen: str) -> None:
    """As click says it."""
    words, code = refusal(tmp_path, SMALLEST, "--listen", listen)
    assert (code, "--listen" in words) == (ExitCode.USAGE, True)


def test_a_port_that_is_taken_is_named(tmp_path: Path) -> None:
    """By whom, the operating system does not say."""
    with socket.create_server(("127.0.0.1", 0)) as other:
        address = f"127.0.0.1:{other.getsockname()[1]}"
        words, code = refusal(tmp_path, HOSTS, "--listen", address)
    assert code == ExitCode.ERROR
    assert f"{address} cannot be opened: Address already in use" in words


def test_a_proxy_without_a_key_does_not_start(tmp_path: Path) -> None:
    words, code = refusal(tmp_path, HOSTS, "--listen", f"127.0.0.1:{free_port()}")
    assert code == ExitCode.ERROR
    assert "no key to encrypt its links" in words
    assert "--link-key" in words


def test_a_proxy_takes_the_key_of_its_unit_or_one_from_the_key_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "spare.toml").write_text(HOSTS)
    config = load(tmp_path / "spare.toml")
    keys.init(tmp_path / "keys", config.cell.name)
    monkeypatch.setenv("CREDENTIALS_DIRECTORY", str(tmp_path))
    with ThreadPoolExecutor(4) as pool:
        assert len(set(pool.map(lambda _: default_link_key(config).read_bytes(), range(4)))) == 1
    assert [proxy.name for proxy in list_proxies(tmp_path / "keys")] == ["local"]
    (tmp_path / "keys_link.pem").touch()
    assert default_link_key(config) == tmp_path / "keys_link.pem"


def test_a_cell_in_namespaces_that_does_not_run_here_is_reported(tmp_path: Path) -> None:
    """Its servers could not be reached."""
    text = SMALLEST.replace("shop", f"none-{os.getpid()}")
    words, code = refusal(tmp_path, text, "--listen", "127.0.0.1:18080")
    assert code == ExitCode.ERROR
    assert "is not running on this machine" in words
    assert "spare deploy" in words


def test_inside_needs_namespaces(tmp_path: Path) -> None:
    """Hosts have their own networks."""
    words, code = refusal(tmp_path, HOSTS, "--listen", "127.0.0.1:18080", "--inside")
    assert (code, "no network namespaces" in words) == (ExitCode.USAGE, True)


def test_a_line_that_a_full_disk_refuses_stops_nothing(full_log: TextIO, monkeypatch: pytest.MonkeyPatch) -> None:
    """The proxy tells of lost servers and refused clients in the middle of its work."""
    monkeypatch.setattr(sys, "stderr", full_log)
    tell = progress()
    tell("server 1: lost")
    tell("server 1: connected")


@pytest.mark.parametrize(
    ("options", "cause"),
    [
        (["--listen", "127.0.0.1:1", "--user", "nobody"], "needs --outside"),
        (["--listen", "127.0.0.1:1", "--metrics-listen", "127.0.0.1:1"], "a port of its own"),
        (["--listen", "127.0.0.1:1", "--drain-s", "5"], "needs --metrics-listen"),
        (["--outside", "dokuwiki", "--metrics-listen", "9100"], "--metrics-listen"),
        (["--outside", "dokuwiki", "--user", "no-such-user"], "--user"),
    ],
)
def test_a_wrong_option_of_the_gateway_is_named(tmp_path: Path, options: list[str], cause: str) -> None:
    words, code = refusal(tmp_path, SMALLEST, *options)
    assert (code, cause in words) == (ExitCode.USAGE, True)
