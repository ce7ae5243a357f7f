"""`spare bench etcd`: its client, its figures, and one short run whose speed is not judged."""

import asyncio
import base64
import contextlib
import json
import urllib.request
from pathlib import Path

import pytest
from click.testing import CliRunner

from benchmarks.etcd import messages as wire
from benchmarks.etcd.load import EtcdClient
from benchmarks.etcd.members import running_members
from benchmarks.etcd.messages import put_request, varint
from benchmarks.etcd.run import Sample, etcd_figures
from benchmarks.harness.load.results import LoadFailed
from replica_manager.cli.root import spare


def processes_with(word: str) -> list[str]:
    """The command lines on this machine that contain `word`."""
    found = []
    for file in Path("/proc").glob("[0-9]*/cmdline"):
        with contextlib.suppress(OSError):  # it has ended
            found.append(file.read_bytes().replace(b"\0", b" ").decode(errors="replace"))
    return [line for line in found if word in line]


def test_a_missing_system_is_reported_with_the_package_to_install(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PATH", "/nonexistent")
    done = CliRunner().invoke(spare, ["bench", "etcd", "--directory", str(tmp_path)])
    assert done.exit_code == 1
    assert "apt-get install etcd-server" in done.output
    assert not (tmp_path / "report.json").exists()


@pytest.mark.long
@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.needs("etcd")
def test_etcd_stores_what_the_client_puts_and_a_refusal_is_an_error(tmp_path: Path) -> None:
    """The sizes cover each length of varint, several frames, and several flow control windows."""
    values = [bytes(index % 251 for index in range(size)) for size in (0, 127, 128, 16_384, 512 * 1024)]

    async def put_all(address: str) -> None:
        client = await EtcdClient.connect("127.0.0.1", int(address.rpartition(":")[2]))
        await asyncio.gather(*(client.put(slot, value) for slot, value in enumerate(values)))
        with pytest.raises(LoadFailed, match="etcd refused a request"):
            await client.put(0, bytes(1800 * 1024))  # above etcd's limit of 1.5 MiB
        await client.close()

    with running_members(tmp_path) as etcd:
        asyncio.run(put_all(etcd.leader()))
        for slot, value in enumerate(values):
            question = json.dumps({"key": base64.b64encode(b"bench/%d" % slot).decode()}).encode()
            with urllib.request.urlopen(f"http://{etcd.leader()}/v3/kv/range", question) as answer:
                (found,) = json.load(answer)["kvs"]
            assert base64.b64decode(found.get("value", "")) == value


@pytest.mark.long
@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.needs("etcd")
def test_a_whole_cell_is_compared_with_etcd(tmp_path: Path) -> None:
    words = ["--directory", str(tmp_path), "--rounds", "1", "--clients", "64", "--session-s", "1"]
    done = CliRunner().invoke(spare, ["bench", "etcd", *words])
    assert done.exit_code == 0, done.output
    report = json.loads((tmp_path / "report.json").read_text())
    assert {sample["system"] for sample in report["samples"]} == {"cell", "etcd"}
    assert all(sample["throughput_rps"] > 0 < sample["members_cpu_us"] for sample in report["samples"])
    assert {one["figure"]: one["value"] for one in report["figures"]}["64 clients, 128 bytes: throughput, cell / etcd"]
    assert processes_with(str(tmp_path)) == []


def test_a_put_is_what_protobuf_says() -> None:
    """Source: protobuf, "Encoding": field 1 and 2 of wire type 2; 300 is the manual's own example of a varint."""
    assert varint(300) == b"\xac\x02"
    assert put_request(b"k", b"v" * 300) == b"\x0a\x01k\x12\xac\x02" + b"v" * 300


def test_the_ratio_to_etcd_and_the_clients_share_are_reported_without_a_verdict() -> None:
    speeds = {"cell": Sample(40.0, 1.0, 90.0, 10.0), "etcd": Sample(50.0, 1.0, 90.0, 30.0)}
    samples = [(clients, *sample) for _ in range(7) for clients in (1, 64) for sample in speeds.items()]
    found = {one.figure: (one.value, one.reached) for one in etcd_figures(samples, 64)}
    assert found["1 clients, 64 bytes: throughput, cell / etcd"] == (0.8, None)
    assert found["64 clients, 64 bytes: throughput, cell / etcd"] == (0.8, None)
    assert found["64 clients, 64 bytes: clients' share of CPU time, etcd"] == (0.25, None)


def test_a_put_counts_only_with_a_response_message_however_the_bytes_arrive() -> None:
    connection = wire.PutConnection()
    first, second = connection.put(b"a", b"1"), connection.put(b"b", b"2")
    answer = wire.frame(wire.HEADERS, wire.END_HEADERS, first) + wire.frame(wire.DATA, 0, first, bytes(5))
    answer += wire.frame(wire.HEADERS, wire.END_HEADERS | wire.END_STREAM, first, b"status")
    assert [stream for byte in answer for stream in connection.feed(bytes([byte]))] == [first]
    with pytest.raises(LoadFailed, match="refused"):
        connection.feed(wire.frame(wire.HEADERS, wire.END_HEADERS | wire.END_STREAM, second, b"status"))


def test_a_large_put_waits_for_the_windows_of_the_connection_and_of_its_stream() -> None:
    connection, more = wire.PutConnection(), (50_000).to_bytes(4)
    stream = connection.put(b"a", b"\xee" * 100_000)
    sent = connection.take_output().count(0xEE)
    assert wire.WINDOW_BYTES - 20 < sent < wire.WINDOW_BYTES
    connection.feed(wire.frame(wire.WINDOW_UPDATE, 0, 0, more))
    assert connection.take_output() == b""
    connection.feed(wire.frame(wire.WINDOW_UPDATE, 0, stream, more))
    assert sent + connection.take_output().count(0xEE) == 100_000
