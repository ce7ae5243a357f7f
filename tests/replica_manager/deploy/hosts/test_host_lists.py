"""The lists of the hosts with a gateway's or follower's secrets."""

from pathlib import Path

import pytest

from replica_manager.deploy.errors import DeployError
from replica_manager.deploy.hosts.cell_file import Host
from replica_manager.deploy.hosts.host_lists import read_hosts, write_hosts

A, B = Host.parse("admin@a"), Host.parse("b")


def test_a_list_outlasts_its_deletion_but_follows_an_edit(tmp_path: Path) -> None:
    write_hosts(file := tmp_path / "gateway-hosts", [A, B])
    file.unlink()
    assert read_hosts(file) == [A, B]
    file.write_text("b\n")
    assert read_hosts(file) == [B]
    write_hosts(file, [])
    assert read_hosts(file) == []


def test_an_edited_list_must_be_utf8(tmp_path: Path) -> None:
    (file := tmp_path / "hosts").write_text(f"{A}\r\n{B}\r\n", "utf-8-sig")
    assert read_hosts(file) == [A, B]
    file.write_text(f"{A}\n", "utf-16")
    with pytest.raises(DeployError, match="hosts is not UTF-8"):
        read_hosts(file)
