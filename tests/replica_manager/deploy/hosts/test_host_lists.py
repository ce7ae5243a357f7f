"""The lists of the hosts with a gateway's or follower's secrets."""

from pathlib import Path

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
