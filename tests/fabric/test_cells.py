"""The ordering service in cells of real processes, through gRPC and TLS."""

import shutil
import subprocess
import urllib.error
import urllib.request
from itertools import pairwise

import grpc
import pytest

from benchmarks.fabric.channels import CHANNEL, seek
from benchmarks.fabric.organizations import Organization, issue
from replica_manager.deploy.machine.cell import wait_until
from replica_manager.deploy.machine.loopback_ports import free_port
from tests.fabric.network import network
from tests.fabric.node_client import run_client
from tests.tiers import long

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]


@pytest.mark.parametrize("mode", ["pbft", long("rebft")])
def test_fabrics_own_client_sends_envelopes_and_verifies_their_blocks(mode: str, monkeypatch) -> None:
    with network(mode) as net:
        net.start()
        client = net.member.client
        orderers = [
            {"url": f"grpcs://{one.endpoint}", "pem": one.tls_authority.pem.decode()} for one in net.organizations
        ]
        keys = {"mspid": client.msp_id, "certificate": client.pem.decode(), "key": client.key_pem.decode()}
        seen = run_client({"channel": CHANNEL, "orderers": orderers[:2], "count": 12, **keys})
        assert seen["statuses"] == ["SUCCESS"] * 12 + ["FORBIDDEN"]
        assert [one for block in seen["blocks"] for one in block["ids"]] == seen["sent"]
        assert all(later["previous"] == earlier["hash"] for earlier, later in pairwise(seen["blocks"]))
        for block in seen["blocks"]:
            assert block["isWhole"]
            assert len({one.name for one in net.organizations}.intersection(block["signers"])) >= 2

        largest = client.envelope(CHANNEL, bytes((7 << 20) - 8192))
        assert net.statuses(0, largest) == [200]
        net.follow(2, lambda: largest in net.ledger.envelopes)
        (response,) = net.orderers[0].broadcast([client.envelope(CHANNEL, bytes(10_000_000)), largest])
        assert (response.status, "request_bytes_max allows only 7335936" in response.info) == (400, True)

        net.orderers[1].kill()
        net.orderers[0].process.terminate()
        assert net.orderers[0].process.wait(60) == 0
        waiting = client.envelope(CHANNEL, b"only one organization runs")
        assert net.statuses(2, waiting) == [200]
        (temporary := net.directory / "t").mkdir()
        monkeypatch.setenv("TMPDIR", str(temporary))
        net.restart(0)
        net.follow(0, lambda: waiting in net.ledger.envelopes)
        assert not list(temporary.iterdir()), "a cleaner of temporary files could cut the clients off"


@pytest.mark.long
def test_no_proxy_continues_a_chain_that_a_restore_has_shortened() -> None:
    with network() as net:
        net.start()
        client, port = net.member.client, free_port()
        first, second, third = (client.envelope(CHANNEL, data) for data in (b"first", b"second", b"third"))
        for envelope, name in ((first, "early"), (second, "late")):
            assert net.statuses(0, envelope) == [200]
            net.follow(1, lambda: envelope in net.ledger.envelopes)  # noqa: B023
            net.commands.ok("backup", str(net.directory / name))

        def restore(name: str) -> None:
            for orderer in net.orderers:
                orderer.kill()
            net.commands.ok("cell", "down", "--purge", "--yes")
            net.commands.ok("restore", str(net.directory / name), "--yes")
            for index in range(3):
                net.restart(index, *["--metrics-listen", f"127.0.0.1:{port}"] * (index == 0))

        restore("early")
        (response,) = net.orderers[0].broadcast([third])
        assert (response.status, "could fork the chain" in response.info) == (503, True)
        assert [one.status for one in net.orderers[0].deliver([seek(client, 0, 0)])] == [503]
        with pytest.raises(urllib.error.HTTPError) as refusal:
            urllib.request.build_opener(urllib.request.ProxyHandler({})).open(f"http://127.0.0.1:{port}/healthz")
        with refusal.value:
            assert b"has lost or replaced block 2" in refusal.value.read()
        restore("late")
        wait_until(lambda: list(net.orderers[0].deliver([seek(client, 0, 0)]))[-1].status != 503, "all have confirmed")
        assert net.statuses(0, third) == [200]
        net.follow(2, lambda: third in net.ledger.envelopes)
        assert net.ledger.envelopes == [first, second, third]


@pytest.mark.long
def test_a_renewed_tls_certificate_is_used_without_a_restart() -> None:
    with network("rebft") as net:
        net.start()
        orderer, other = net.orderers[0], Organization("Other")
        own = orderer.organization
        own.tls_authority, own.tls = other.tls_authority, other.tls
        with pytest.raises(grpc.RpcError):
            net.statuses(0, b"")
        own.write(orderer.directory, issue(own.authority, "unused"))
        wait_until(lambda: "a new certificate is in use" in orderer.log.read_text(), "the proxy has read the files")
        assert net.statuses(0, net.member.client.envelope(CHANNEL, b"")) == [200]


@pytest.mark.long
def test_a_running_proxy_notices_that_the_files_of_all_servers_were_put_back() -> None:
    with network(batch_timeout="1h") as net:
        net.start()
        first, second, third = (net.member.client.envelope(CHANNEL, data) for data in (b"first", b"second", b"third"))
        wait_until(lambda: "serving, with" in net.orderers[0].log.read_text(), "the channel")
        assert net.statuses(0, first) == [200]
        state, copy = net.commands.paths.state_dir, net.directory / "copy"
        net.commands.ok("cell", "down")
        subprocess.run(["cp", "-a", state, copy], check=True)
        net.commands.ok("cell", "up")
        wait_until(lambda: net.statuses(0, second) == [200], "the proxy has found its envelope")
        net.commands.ok("cell", "down")
        shutil.rmtree(state)
        subprocess.run(["cp", "-a", copy, state], check=True)
        net.commands.ok("cell", "up")
        wait_until(lambda: "lost 1 of the accepted" in net.orderers[0].log.read_text(), "the proxy has looked")
        assert net.statuses(0, third) == [503]
