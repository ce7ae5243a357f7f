"""A cell of real processes with `tentative = true`, under the load of the linearizability checker."""

import asyncio
import re
import sys
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import pytest

from exec_wrapper.examples.key_value_commands import OK, encode_get, encode_set
from replica_manager.client.framed_client import FramedClient
from replica_manager.deploy.machine.cell import write_config
from replica_manager.deploy.machine.loopback_ports import free_port
from replica_manager.protocol.addresses import Address
from replica_manager.protocol.requests import Outcome
from tests.benchmarks.linearizability.loaded_cell import assert_answered_and_linearizable, load_and_hurt
from tests.operations.live_cell import COMMAND, REPOSITORY, LiveCell
from tests.replica_manager.proxy.web_cell import fetch, spare_proxy

pytestmark = [pytest.mark.slow, pytest.mark.long, pytest.mark.timeout(900)]
SERVICE = "benchmarks.linearizability.record_service"


def early_replies(cell: LiveCell) -> list[float | None]:
    return [one["counters"].get("early_replies") for one in cell.statuses()]


@pytest.mark.parametrize("mode", ["pbft", "rebft"])
def test_the_history_is_linearizable_when_the_leader_is_killed(
    make_cell: Callable[..., LiveCell], tmp_path: Path, mode: str
) -> None:
    cell = make_cell(mode=mode, service=SERVICE, byzantine={"tentative": True, "checkpoint_slots": 20})
    cell.ok("cell", "up")
    before: list[float | None] = []

    def kill_leader(_: LiveCell) -> None:
        before.extend(early_replies(cell))
        cell.kill(f"server {cell.leader()}")

    path = tmp_path / "history.jsonl"
    assert_answered_and_linearizable(load_and_hurt(cell, path, kill_leader), path)
    assert sum(map(bool, before)) >= 3
    assert cell.events("early_reply_differed", "results_contradicted", "link_shut_out", "internal_error") == []


def test_the_proxy_uses_early_replies_once_the_setting_is_on(make_cell: Callable[..., LiveCell]) -> None:
    cell = make_cell(mode="pbft", service=SERVICE, byzantine={"tentative": False, "clients": ["proxy", "counted"]})
    cell.ok("cell", "up")
    cell.send(encode_set(b"kept", b"before"))
    assert early_replies(cell) == [None] * 4
    cell.config = write_config(cell.file, cell.file.read_text().replace("tentative = false", "tentative = true"))
    cell.ok("cell", "apply", "--yes")
    status, framed = (Address("127.0.0.1", free_port()) for _ in range(2))
    options = ("--client", "counted", "--metrics-listen", status.text, "--state-dir", str(cell.directory))
    with spare_proxy(cell.file, *options, "--framed-listen", framed.text):

        async def write() -> None:
            connection = await FramedClient.connect(framed.host, framed.port)
            with closing(connection):
                answer = await connection.request(await connection.open_client(), 1, encode_set(b"a", b"1"))
            assert answer == (Outcome.ANSWERED, OK)

        def has_used_one() -> bool:
            asyncio.run(write())
            return bool(re.search(r"(?m)^spare_proxy_early_replies_total [1-9]", fetch(status, "/metrics")[1]))

        cell.wait("a healthy proxy", lambda: fetch(status, "/healthz")[0] == 200)
        cell.wait("an early result", has_used_one)
    assert cell.send(encode_get(b"kept"))[0].endswith(b"before")
    assert len(set(cell.json("checkpoint")["digests"].values())) == 1
    assert "no early replies" not in cell.ok("status")


def test_http_clients_get_early_replies_and_each_request_counts_once(make_cell):
    command = COMMAND.replace('["', f'["env", "PYTHONPATH={REPOSITORY}", "', 1)
    lines = 'listen = "http"\n' + command.format(python=sys.executable, service="tests.operations.counting_site")
    settings = {"tentative": True, "clients": ["proxy", "counted"]}
    cell = make_cell(mode="pbft", service_lines=lines, is_http=True, byzantine=settings)
    cell.ok("cell", "up")
    status, counts = Address("127.0.0.1", free_port()), []
    options = ("--client", "counted", "--metrics-listen", status.text, "--state-dir", str(cell.directory))
    with spare_proxy(cell.file, *options) as proxy:

        def has_used_five():
            counts.append(fetch(proxy.address, "/", "POST"))
            return re.search(r"(?m)^spare_proxy_early_replies_total ([5-9]|\d\d)", fetch(status, "/metrics")[1])

        cell.wait("a healthy proxy", lambda: fetch(status, "/healthz")[0] == 200)
        cell.wait("early results", has_used_five)
    assert counts == [(200, str(number + 1)) for number in range(len(counts))]
    assert cell.events("early_reply_differed", "results_contradicted", "internal_error") == []


def test_a_service_that_cannot_try_is_served_with_a_warning(make_cell: Callable[..., LiveCell]) -> None:
    cell = make_cell(mode="pbft", byzantine={"tentative": True})
    cell.ok("cell", "up")
    assert cell.put_and_get().endswith(b"1")
    assert "no early replies are sent, because the image cannot try requests" in cell.ok("status")
