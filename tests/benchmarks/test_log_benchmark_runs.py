"""`spare bench agreement` with real members of all three systems: short, so the figures mean nothing."""

import asyncio
import base64
import contextlib
import inspect
import json
import urllib.request
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner, Result
from pysyncobj import SyncObjConf, syncobj

from benchmarks.harness.load.results import LoadFailed
from benchmarks.replicated_logs import benchmark
from benchmarks.replicated_logs.load import EtcdClient
from benchmarks.replicated_logs.systems import LOGS, SYSTEMS, Durability
from replica_manager.cli.root import spare

pytestmark = [pytest.mark.long, pytest.mark.slow, pytest.mark.timeout(300)]
SHORT = ("--outstanding", "4", "--payload-bytes", "1024", "--session-s", "0.5", "--warm-up-s", "0.1")


def run(directory: Path, *words: str) -> Result:
    return CliRunner().invoke(spare, ["bench", "agreement", "--directory", str(directory), *SHORT, *words])


def processes_with(word: str) -> list[str]:
    """The command lines on this machine that contain `word`."""
    found = []
    for file in Path("/proc").glob("[0-9]*/cmdline"):
        with contextlib.suppress(OSError):  # it has ended
            found.append(file.read_bytes().replace(b"\0", b" ").decode(errors="replace"))
    return [line for line in found if word in line]


@pytest.mark.needs("etcd")
def test_all_three_systems_are_measured_and_an_interrupted_run_continues(tmp_path: Path) -> None:
    """The report names systems that cannot run. Nothing is measured twice, and nothing is left running."""
    done = run(tmp_path, "--rounds", "1")
    assert done.exit_code == 0, done.output
    report = json.loads((tmp_path / "report.json").read_text())
    assert {"commit", "command", "load_average", "load_average_after", "steal_percent"} <= report.keys()
    measured = {(row["durability"], row["system"]) for row in report["systems"]}
    left_out = {(row["durability"], row["system"]) for row in report["left_out"]}
    everything = {(durability, name) for durability in ("sync", "none") for name in LOGS}
    assert measured | left_out == everything
    assert not measured & left_out
    assert {("sync", "spare"), ("none", "spare"), ("sync", "etcd"), ("none", "pysyncobj")} <= measured
    assert all(row["hint"] == "" for row in report["left_out"]), report["left_out"]
    assert {row["versus"] for row in report["ratios"]} == {"etcd", "pysyncobj"}
    assert all(sample["requests"] > 0 and sample["members_cpu_us"] > 0 for sample in report["samples"])
    syncs = {(row["durability"], row["system"]): row["syncs"] for row in report["systems"]}
    assert syncs["sync", "spare"]["median"] > 0 < syncs["sync", "etcd"]["median"]
    assert syncs["none", "spare"]["median"] == 0
    assert {file.name for file in tmp_path.glob("*.png")} == {"agreement-sync.png", "agreement-none.png"}
    assert not (tmp_path / "clusters").exists()
    assert processes_with(str(tmp_path)) == []

    lines = (tmp_path / "samples.jsonl").read_text().splitlines(keepends=True)
    (tmp_path / "samples.jsonl").write_text("".join(lines[:-1]))
    again = run(tmp_path, "--rounds", "1")
    assert again.exit_code == 0, again.output
    assert f"{len(measured) - 2} of {len(measured)} sessions were measured in an earlier run" in again.output
    whole = json.loads((tmp_path / "report.json").read_text())["samples"]
    assert whole[: len(measured) - 2] == report["samples"][: len(measured) - 2]
    assert len(whole) == len(measured)


def test_a_session_that_an_election_disturbed_is_measured_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Seen with PySyncObj on a busy machine: its new leader refuses what the former one had taken."""
    measure, disturbed = benchmark._load, iter([True, False])

    def disturbed_once(*arguments: Any) -> dict[str, Any]:
        if next(disturbed, False):
            raise LoadFailed("the member refused a request")
        return measure(*arguments)

    monkeypatch.setattr(benchmark, "_load", disturbed_once)
    done = run(tmp_path, "--rounds", "1", "--system", "pysyncobj", "--durability", "none")
    assert done.exit_code == 0, done.output
    assert "retrying a session of pysyncobj: the member refused a request" in done.output
    assert len(json.loads((tmp_path / "report.json").read_text())["samples"]) == 1


def test_a_missing_system_is_reported_with_the_package_to_install(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PATH", "/nonexistent")
    done = run(tmp_path, "--system", "etcd")
    assert done.exit_code == 1
    assert "etcd cannot be measured: etcd is not installed\nhint: apt-get install etcd-server" in done.output
    assert not (tmp_path / "report.json").exists()


@pytest.mark.parametrize("durability", ["sync", "none"])
def test_no_setting_of_pysyncobj_syncs_its_journal(durability: Durability) -> None:
    """If a later version can, this benchmark has to ask it to."""
    absence = SYSTEMS["pysyncobj"].absence(durability)
    assert (absence is None) == (durability == "none")
    assert not [name for name in vars(SyncObjConf()) if "sync" in name.lower() or "flush" in name.lower()]
    assert ".flush(" not in inspect.getsource(syncobj)


@pytest.mark.needs("etcd")
def test_etcd_stores_what_the_client_puts_and_a_refusal_is_an_error(tmp_path: Path) -> None:
    """The sizes cover each length of varint, several frames, and several flow control windows."""
    values = [bytes(index % 251 for index in range(size)) for size in (0, 127, 128, 16_384, 512 * 1024)]

    async def put_all(address: str) -> None:
        client = await EtcdClient.connect("127.0.0.1", int(address.rpartition(":")[2]))
        await asyncio.gather(*(client.append(slot, value) for slot, value in enumerate(values)))
        with pytest.raises(LoadFailed, match="etcd refused a request"):
            await client.append(0, bytes(1800 * 1024))  # above etcd's limit of 1.5 MiB
        await client.close()

    with SYSTEMS["etcd"].run(tmp_path, "sync") as log:
        asyncio.run(put_all(log.find_leader()))
        for slot, value in enumerate(values):
            question = json.dumps({"key": base64.b64encode(b"bench/%d" % slot).decode()}).encode()
            with urllib.request.urlopen(f"http://{log.find_leader()}/v3/kv/range", question) as answer:
                (found,) = json.load(answer)["kvs"]
            assert base64.b64decode(found.get("value", "")) == value


@pytest.mark.needs("etcd")
def test_a_whole_cell_is_compared_with_etcd(tmp_path: Path) -> None:
    words = ["--directory", str(tmp_path), "--rounds", "1", "--clients", "64", "--session-s", "1"]
    done = CliRunner().invoke(spare, ["bench", "etcd", *words])
    assert done.exit_code == 0, done.output
    report = json.loads((tmp_path / "report.json").read_text())
    assert {sample["system"] for sample in report["samples"]} == {"cell", "etcd"}
    assert all(sample["syncs"] > 0 < sample["members_cpu_us"] for sample in report["samples"])
    assert {one["figure"]: one["value"] for one in report["figures"]}["64 clients, 128 bytes: throughput, cell / etcd"]
    assert processes_with(str(tmp_path)) == []
