"""From which hosts a deployment takes an attestation key."""

import contextlib
from pathlib import Path
from typing import Any

import pytest

from replica_manager.admin.pki.enrolments import installed, installed_file
from replica_manager.config.key_files import mark_of
from replica_manager.config.signing_files import read_membership
from replica_manager.deploy.errors import DeployError
from replica_manager.deploy.hosts.cell_file import Host
from replica_manager.deploy.hosts.facts import Survey
from replica_manager.deploy.hosts.new_cell import create_cell
from replica_manager.protocol.control_errors import ControlError
from replica_manager.protocol.control_results import TpmProof
from replica_manager.server.byzantine.tpm import Tpm
from tests.replica_manager.admin.byzantine.fake_servers import report_of
from tests.replica_manager.deploy.hosts.fake_hosts import FRESH, FakeHosts
from tests.replica_manager.deploy.hosts.keyed_hosts import HostsWithKeys
from tests.tpms import software_tpm

pytestmark = pytest.mark.slow
FOURTH = '[[server]]\nid = 3\nhost = "d"\npublic_address = "d:7700"\nprivate_address = "d:7800"\n'


class Hosts(HostsWithKeys):
    """The hosts `a` to `c`. Their servers report a membership of `count`."""

    count = 3

    def __init__(self, directory: Path) -> None:
        (self.file,) = create_cell(directory, "kv", "libvirt", [Host(name) for name in "abc"], mode="minbft")
        FakeHosts.__init__(self, self.file.read_text())
        self.keys, self.proofs = directory / "keys", dict[int, TpmProof]()

    def survey(self, **request: Any) -> Survey:
        for server, proof in self.proofs.items():
            self.change_member("abcd"[server], f"server-{server}", tpm=proof)
        return super().survey(**request)

    def status(self, name: str) -> dict[str, Any]:
        report = report_of(int(name[-1:] or 0), range(self.count), self.count, passive=[])
        report["members"] |= {"mode": "minbft", "quorum_weight": self.count}
        return report

    def show_new_tpm(self, server: int, *, is_empty: bool = False) -> bytes:
        with software_tpm() as process, contextlib.closing(Tpm(str(process.path))) as tpm:
            self.proofs[server] = TpmProof(**tpm.show((12, 13), b""))
        if is_empty:
            self.change("abcd"[server], members={})
        return self.proofs[server].key

    def key_of(self, server: int) -> bytes | None:
        return getattr(installed(self.keys, [server]).get(server), "key", None)


@pytest.fixture
def cell(tmp_path: Path) -> Hosts:
    cell = Hosts(tmp_path)
    keys = [cell.show_new_tpm(server) for server in range(3)]
    cell.deploy()
    assert [enrolment.key for enrolment in read_membership(cell.keys).enrolments.values()] == keys
    return cell


def test_a_member_that_claims_to_be_empty_is_not_believed_until_it_is_replaced(cell: Hosts) -> None:
    former = cell.key_of(1)
    cell.show_new_tpm(1, is_empty=True)
    cell.deploy()
    assert cell.key_of(1) == former
    shown = cell.show_new_tpm(1, is_empty=True)
    cell.deploy(action="replace", member="server-1")
    assert cell.key_of(1) == shown


def test_a_clone_of_another_host_replaces_no_server(cell: Hosts) -> None:
    former = cell.key_of(1)
    cell.show_new_tpm(1, is_empty=True)
    cell.proofs[1] = cell.proofs[2]
    with pytest.raises(ControlError, match="servers 2 and 1 show the same TPM"):
        cell.deploy(action="replace", member="server-1")
    assert cell.key_of(1) == former


def test_a_new_cell_keeps_no_key_of_cloned_hosts(tmp_path: Path) -> None:
    cell = Hosts(tmp_path)
    for server in range(2):
        cell.show_new_tpm(server)
    cell.proofs[2] = cell.proofs[0]
    with pytest.raises(ControlError, match="servers 0 and 2 show the same TPM"):
        cell.deploy()
    shown = cell.show_new_tpm(2)
    cell.deploy()
    assert read_membership(cell.keys).enrolments[2].key == shown


def test_a_new_bootstrap_needs_the_same_tpms(cell: Hosts) -> None:
    shown = cell.show_new_tpm(1)
    for server, host in enumerate("abc"):
        cell.stop(host, f"server-{server}")
    with pytest.raises(DeployError, match="b shows another TPM"):
        cell.deploy(discard_state=True)
    installed_file(cell.keys, 1).unlink()
    with pytest.raises(DeployError, match=r"s1.json is missing, so the TPM of b cannot be checked"):
        cell.deploy(discard_state=True)
    mark_of(installed_file(cell.keys, 1)).unlink()
    cell.deploy(discard_state=True)
    assert read_membership(cell.keys).enrolments[1].key == shown


@pytest.mark.parametrize("count", [3, 4])
def test_a_server_is_added_only_if_the_others_confirm_that_it_is_no_member(cell: Hosts, count: int) -> None:
    cell.text, cell.hosts["d"], cell.count = cell.text.replace("servers = 3", "servers = 4") + FOURTH, FRESH, count
    shown = cell.show_new_tpm(3)
    cell.deploy()
    assert cell.key_of(3) == (shown if count == 3 else None)
