"""The operator's commands on cells of processes with `pbft` and `rebft`."""

import asyncio
import shutil
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import pytest
import tomlkit

from exec_wrapper.examples.key_value_commands import encode_get, encode_set
from replica_manager.admin.cell_view import look
from replica_manager.client.failover_client import FailoverClient
from replica_manager.config.loader import load
from replica_manager.config.signing_files import read_secrets
from replica_manager.deploy.last_writes import paused
from replica_manager.deploy.machine.cell import LocalCell, loopback_members
from replica_manager.protocol.requests import Outcome
from replica_manager.records.processes import ProcessRecords
from replica_manager.system.processes import end_all
from tests.operations.live_cell import LiveCell
from tests.operations.poisonous_service import POISON
from tests.operations.rolling import SERVICE, put_version

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]


def passive_servers(cell: LocalCell) -> list[int] | None:
    facts = look(cell.config).verdict.facts
    return facts and facts.passive


@pytest.mark.long
def test_status_checkpoint_export_recovery_and_new_keys(make_cell: Callable[..., LiveCell]) -> None:
    cell = make_cell(mode="rebft")
    cell.ok("cell", "up")
    cell.put_and_get(b"kept", b"value")
    cell.wait("the confirmed passive server", lambda: passive_servers(cell) == [3])
    confirmed = cell.json("status")["confirmed"]
    assert (confirmed["epoch"], confirmed["faults_tolerated"]) == (0, {"safety": 1, "liveness": 1})
    assert cell.json("explain", "1")["outcome"] == "stable"
    (digest,) = set(cell.json("checkpoint")["digests"].values())
    assert cell.json("state", "export", str(cell.directory / "one.state"))["digest"] == digest

    assert cell.json("recover")["renewed"] == [0, 1, 2, 3]
    assert cell.json("checkpoint")["digests"] == {f"s{server}.g2": digest for server in range(4)}
    assert cell.events("link_shut_out") == []

    former = {name: read_secrets(cell.paths.keys, name) for name in ("s1", "proxy", "operator")}
    cell.json("keys", "refresh", *former, "--yes")
    cell.wait("the erasure", lambda: all(len(read_secrets(cell.paths.keys, name)) == 1 for name in former))
    assert all(read_secrets(cell.paths.keys, name) != keys for name, keys in former.items())
    assert b"value" in cell.put_and_get(b"other", b"value")
    assert len(cell.json("checkpoint")["digests"]) == 4
    assert cell.json("history", "--verify")["ok"]


def replace_server_3_by_4(cell: LiveCell) -> None:
    document = tomlkit.parse(cell.file.read_text())
    document["server"][3] = tomlkit.parse(loopback_members(5, 0))["server"][4]
    cell.file.write_text(tomlkit.dumps(document))
    assert "would remove server 3" in cell.ok("cell", "reconfigure", "--dry-run")
    assert cell.spare_status()["confirmed"]["epoch"] == 0
    cell.ok("cell", "reconfigure", "--yes")
    cell.config = load(cell.file)


def wipe_server_0(cell: LiveCell) -> None:
    records = ProcessRecords(cell.paths.processes)
    records.hold("server", 0)
    end_all([cell.manager_process(0)], 60, print)
    shutil.rmtree(cell.paths.state("server", 0))
    shutil.rmtree(cell.paths.keys / "signing" / "s0")
    code, _, error = cell.spare("server", "join", "0")
    assert (code, "no key that it may vote with" in error) == (1, True)
    code, output, _ = cell.spare("status")
    assert (code, "spare keys refresh s0" in output) == (3, True)
    cell.ok("keys", "refresh", "s0", "--yes")


@pytest.mark.long
@pytest.mark.parametrize("mode", ["pbft", "rebft"])
def test_servers_and_keys_are_replaced_under_load_and_no_request_fails(
    make_cell: Callable[..., LiveCell], mode: str
) -> None:
    cell = make_cell(mode=mode)
    cell.ok("cell", "up")

    def operate() -> None:
        replace_server_3_by_4(cell)
        wipe_server_0(cell)
        cell.ok("keys", "refresh", "s1", "s2", "operator", "--yes")

    async def write(operating: asyncio.Future[None], name: int) -> int:
        count = 0
        async with FailoverClient(cell.client_addresses) as connection:
            client = await connection.open_session()
            while not operating.done():
                count += 1
                assert (await client.request(encode_set(b"%d-%d" % (name, count), b"kept")))[0] is Outcome.ANSWERED
                await asyncio.sleep(0.05)
            for number in range(1, count + 1):
                assert b"kept" in (await client.request(encode_get(b"%d-%d" % (name, number))))[1]
        return count

    async def both() -> None:
        operating = asyncio.ensure_future(asyncio.to_thread(operate))
        *counts, _ = await asyncio.gather(write(operating, 0), write(operating, 1), operating)
        assert min(counts) > 10

    asyncio.run(both())
    cell.wait("a whole cell", lambda: cell.spare("status")[0] == 0)
    confirmed = cell.json("status")["confirmed"]
    assert (confirmed["epoch"], list(confirmed["weights"])) == (6, ["0", "1", "2", "4"])
    assert len(cell.json("checkpoint")["digests"]) == 4


@pytest.mark.long
def test_a_stopped_server_is_started_again(make_cell: Callable[..., LiveCell]) -> None:
    cell = make_cell(mode="rebft")
    cell.ok("cell", "up")
    ProcessRecords(cell.paths.processes).hold("server", 1)
    end_all([cell.manager_process(1)], 60, print)
    cell.put_and_get()
    assert cell.json("server", "join", "1")["state"] == "serving"
    assert len(cell.json("checkpoint")["digests"]) == 4


@pytest.mark.long
def test_the_mode_and_f_change_and_a_backup_restores_the_cell(make_cell: Callable[..., LiveCell]) -> None:
    cell = make_cell(mode="pbft", servers=7)
    cell.ok("cell", "up")
    cell.put_and_get(b"kept", b"value")
    cell.file.write_text(cell.file.read_text().replace('mode = "pbft"', 'mode = "rebft"\nf = 2'))
    change, renewal = cell.json("cell", "reconfigure", "--yes")["steps"]
    assert (change.startswith("use rebft, f = 2"), renewal) == (True, "renew the keys of the servers")
    cell.ok("cell", "down")
    cell.ok("cell", "up")
    cell.put_and_get()
    cell.wait("two passive servers", lambda: passive_servers(cell) == [5, 6])
    assert cell.json("status")["confirmed"]["faults_tolerated"] == {"safety": 2, "liveness": 2}
    written = cell.json("backup", str(cell.directory / "backups"))
    cell.put_and_get(b"kept", b"lost")
    cell.ok("restore", written["file"], "--fresh", "--yes")
    assert set(cell.json("checkpoint")["digests"].values()) == {written["digest"]}


@pytest.mark.long
def test_an_image_is_rolled_out_and_survives_a_restart(make_cell: Callable[..., LiveCell]) -> None:
    cell = make_cell(mode="rebft", service_lines=SERVICE)
    put_version(cell, "first")
    cell.ok("cell", "up")
    cell.put_and_get()
    patched = put_version(cell, "patched")
    assert cell.json("image", "roll")["proved"] == [0, 1, 2, 3]
    put_version(cell, "deviating")
    cell.ok("cell", "down")
    cell.ok("cell", "up")
    assert [row["image"] for row in cell.json("replicas")["domains"]] == [patched] * 4


@pytest.mark.long
def test_a_paused_cell_changes_nothing_for_the_operator(make_cell: Callable[..., LiveCell]) -> None:
    cell = make_cell(mode="pbft", service="exec_wrapper.examples.slow_records")
    cell.ok("cell", "up")
    cell.ok("service", "quota", "5000000")
    with paused(cell.config):
        code, _, error = cell.spare("service", "quota", "7000000")
        assert (code != 0, "is paused" in error) == (True, True), error
    cell.wait_whole()
    assert "of 5000000 bytes" in cell.ok("service", "quota")


@pytest.mark.long
def test_the_operator_skips_a_request_that_stops_every_domain(make_cell: Callable[..., LiveCell]) -> None:
    cell = make_cell(mode="pbft", service="tests.operations.poisonous_service", cell='held_requests = "wait"')
    cell.ok("cell", "up")
    with ThreadPoolExecutor() as pool:
        skipped = pool.submit(cell.ask_for, POISON, Outcome.SKIPPED)
        cell.wait("the held request", lambda: all("request 1 " in str(cell.ask(one)) for one in cell.servers))
        assert "request_held" in [one["kind"] for one in cell.json("status", code=4)["conditions"]]
        assert cell.json("resolve", "1", "--skip", "--yes")["servers"] == [0, 1, 2, 3]
        skipped.result()
    cell.put_and_get()
    assert cell.json("explain", "1")["outcome"] == "skipped"
