"""Approvals made on a workstation reach the catalogs of servers on other hosts."""

import json
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest
from msgspec.structs import replace

from agreement.identifiers import MemberId
from images.approval_files import APPROVALS
from images.errors import ImageNotApproved
from replica_manager.admin import cell_view, members, operations
from replica_manager.admin.control_client import ControlClient
from replica_manager.config.loader import load
from replica_manager.config.schema import Config
from replica_manager.hypervisor.boot_image import image_name
from replica_manager.protocol.control_errors import RequestRefused
from replica_manager.server.control.control_socket import ControlSocket
from replica_manager.server.control.image_requests import image_handlers
from tests.replica_manager.cli.approval_desk import Desk
from tests.replica_manager.conftest import LoopThread

MEMBERS = """
[[server]]
id = 0
host = "a"
public_address = "127.0.0.2:7700"
private_address = "127.0.0.2:7800"
[[server]]
id = 1
host = "b"
public_address = "127.0.0.3:7700"
private_address = "127.0.0.3:7800"
[[witness]]
id = 0
host = "c"
private_address = "127.0.0.4:7800"
"""


class Hosts(Desk):
    """A workstation, and two servers that each have a copy of its images and the real handlers."""

    def __init__(self, directory: Path, loop: LoopThread) -> None:
        super().__init__(directory)
        self.make_key()
        self.file.write_text(self.file.read_text().replace("[cell]", '[cell]\nkind = "hosts"') + MEMBERS)
        self.loop, self.configs, self.sockets = loop, list[Config](), list[ControlSocket]()
        config = load(self.file)
        for server in (0, 1):
            catalog = shutil.copytree(self.catalog.directory, directory / f"s{server}")
            self.configs.append(replace(config, hypervisor=replace(config.hypervisor, image_dir=str(catalog))))
            self.sockets.append(
                ControlSocket(
                    directory / f"s{server}.sock", image_handlers(self.configs[-1], server), lambda _kind, _data: None
                )
            )
            loop.run(self.sockets[-1].open())

    def connect(self, _config: Config, member: MemberId, timeout_s: float) -> ControlClient:
        return ControlClient(self.directory / f"{member}.sock", timeout_s)

    def boots(self) -> list[str]:
        return [image_name(config, server, "auction") for server, config in enumerate(self.configs)]


@pytest.fixture
def hosts(tmp_path: Path, loop_thread: LoopThread, monkeypatch: pytest.MonkeyPatch) -> Iterator[Hosts]:
    it = Hosts(tmp_path, loop_thread)
    for module in (cell_view, members, operations):
        monkeypatch.setattr(module, "connect", it.connect)
    yield it
    for socket in it.sockets:
        loop_thread.run(socket.close())


def test_a_workstation_without_a_catalog_lists_revokes_and_selects_images(hosts: Hosts) -> None:
    hosts.ok("approve", hosts.old.image_id)
    hosts.ok("approve", hosts.new.image_id)
    assert hosts.boots() == [hosts.new.image_id] * 2
    shutil.rmtree(hosts.catalog.directory)
    hosts.ok("revoke", hosts.new.image_id)
    assert hosts.boots() == [hosts.old.image_id] * 2
    assert [row[:2] for row in hosts.states()] == [(3, "revoke"), (2, "approve"), (1, "approve")]
    assert hosts.ok("roll", "--dry-run").count(hosts.old.image_id) == 2
    assert "where it was built" in hosts.run("image", "approve", "auction").stderr
    assert not hosts.catalog.directory.exists()


def test_a_server_that_missed_a_revocation_is_reported_and_catches_up(hosts: Hosts) -> None:
    hosts.ok("approve", hosts.old.image_id)
    hosts.loop.run(hosts.sockets[1].close())
    revoked = hosts.run("image", "revoke", hosts.old.image_id)
    assert (revoked.exit_code, "not sent to server 1" in revoked.stderr) == (3, True)
    hosts.loop.run(hosts.sockets[1].open())
    history = hosts.run("image", "history", "-o", "json")
    assert (history.exit_code, json.loads(history.stdout)["problems"]) == (1, ["server 1 lacks approval 2"])
    hosts.ok("approve", hosts.new.image_id)
    assert hosts.boots() == [hosts.new.image_id] * 2
    with pytest.raises(ImageNotApproved, match="was revoked"):
        image_name(hosts.configs[1], 1, hosts.old.image_id)


def test_a_server_stores_only_statements_that_the_key_has_signed(hosts: Hosts) -> None:
    hosts.ok("approve", hosts.old.image_id)
    [file] = (hosts.directory / "s0" / APPROVALS).iterdir()
    changed = file.read_text().replace(hosts.old.digest, hosts.new.digest)
    with hosts.connect(hosts.configs[0], MemberId.server(0), 60) as client, pytest.raises(RequestRefused, match="sign"):
        client.call("add_approval", content=changed)
    assert list(file.parent.iterdir()) == [file]
