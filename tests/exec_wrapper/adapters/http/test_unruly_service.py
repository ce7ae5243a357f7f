"""No behaviour of a service stops its domain: late work, daemons, timers, deadlocks and full disks."""

import subprocess
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from exec_wrapper.adapter_contract import state_parts
from exec_wrapper.adapters.http import process_table
from exec_wrapper.adapters.http.adapter import GenericAdapter
from exec_wrapper.protocol.description import Request
from exec_wrapper.protocol.wire import REQUESTS_FAILING, STRAY_CHANGE, WARM_UP_FAILED
from tests.exec_wrapper.adapters.http.conftest import Sites, execute, execute_within, get, unruly
from tests.needs import need
from tests.tiers import long
from tests.waiting import until

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def adapter(shim_library: str) -> Iterator[GenericAdapter]:
    sites = Sites(shim_library)
    yield sites.start(unruly(sites, request_timeout_ms=60_000))
    sites.close()


def processes_with(word: str) -> list[int]:
    need("pgrep")
    found = subprocess.run(["pgrep", "--full", word], capture_output=True, check=False).stdout.split()
    return [one for one in map(int, found) if process_table.inspect(one)]


def notices(adapter: GenericAdapter, kind: str) -> list[str]:
    return [notice.text for notice in adapter.take_notices() if notice.kind == kind]


@pytest.mark.parametrize("page", ["child", "detached", "thread", "pool"])
def test_work_after_the_reply_belongs_to_the_request(adapter: GenericAdapter, page: str) -> None:
    sequence = adapter.cursor()
    first = execute(adapter, get(f"/{page}?by-{page}"))
    assert f"by-{page}".encode() in first.update
    adapter.rewind(sequence)
    assert execute(adapter, get(f"/{page}?by-{page}")) == first
    assert execute(adapter, get("/")).update == b""
    assert notices(adapter, STRAY_CHANGE) == []


@pytest.mark.parametrize("page", ["daemon", "idle-daemon", "timer"])
def test_work_that_cannot_end_in_time_is_stopped_and_undone(adapter: GenericAdapter, page: str) -> None:
    before = state_parts(adapter)
    reply, update = execute(adapter, get(f"/{page}?left-by-{page}"))
    assert b"X-Spare-Error: work-not-finished" in reply
    assert (update, state_parts(adapter), processes_with(f"left-by-{page}")) == (b"", before, [])
    assert execute(adapter, get(f"/write?after-{page}")).update


def test_a_helper_process_stays_and_its_writes_belong_to_the_request(adapter: GenericAdapter) -> None:
    assert execute(adapter, get("/helper")).reply.startswith(b"HTTP/1.1 200 ")
    assert b"by-helper" in execute(adapter, get("/helper?by-helper")).update


def test_a_sync_during_a_snapshot_does_not_let_a_timer_run(sites: Sites) -> None:
    ticking, quiet = sites.start(unruly(sites, {"TICKING": "1"})), sites.start(unruly(sites))
    parts = ticking.take_state(1, 1, 1 << 20)
    ticking.sync()
    ticking.prepare_next_request()
    execute(quiet, get("/slow-write?takes-longer-than-a-tick"))
    quiet.rewind(1)
    assert b"".join(parts) == b"".join(state_parts(quiet))
    ticking.take_state(1, 1, 1 << 20)  # Abandoned.
    assert execute(ticking, get("/")).reply.startswith(b"HTTP/1.1 200 ")


@pytest.mark.needs("node")
def test_node_s_work_after_the_reply_belongs_to_the_request(sites: Sites) -> None:
    description = sites.describe()
    script = """
    const fs = require("fs").promises;
    require("http").createServer(async (request, reply) => {
      reply.end();
      await fs.readdir("/"), await fs.writeFile(process.env.NOTES + request.url, `${Math.random()}`);
    }).listen(process.argv[1]);"""
    command = ["node", "-e", script, description.http_address.removeprefix("unix:")]
    adapter = sites.start(replace(description, processes=[replace(description.processes[0], command=command)]))
    first = execute(adapter, get("/by-node"))
    adapter.rewind(1)
    assert (b"by-node" in first.update, execute(adapter, get("/by-node"))) == (True, first)


@pytest.mark.needs("node")
def test_a_server_that_listens_before_it_has_loaded_its_data_gets_no_request_until_then(sites: Sites) -> None:
    description = sites.describe()
    script = """
    let page = "loading";
    require("http").createServer((_, reply) => reply.end(page)).listen(process.argv[1], async () => {
      for (let count = 0; count < 2000; count++) await require("fs").promises.readdir("/");
      page = "loaded";
    });"""
    command = ["node", "-e", script, description.http_address.removeprefix("unix:")]
    adapter = sites.start(replace(description, processes=[replace(description.processes[0], command=command)]))
    assert execute(adapter, get("/")).reply.endswith(b"loaded")


@pytest.mark.long
def test_a_request_that_never_ends_is_undone_at_the_timeout(sites: Sites) -> None:
    adapter = sites.start(unruly(sites))
    # The second page must reply within its timeout. Only its daemon is late.
    for page, timeout_ms, cause in (
        ("deadlock", 1000, b"service-timeout"),
        ("busy-daemon", 3000, b"work-not-finished"),
    ):
        reply, update = execute_within(adapter, get(f"/{page}?left-by-{page}"), timeout_ms)
        assert (cause in reply, update, processes_with(f"left-by-{page}")) == (True, b"", [])
        assert execute(adapter, get("/")).reply.endswith(b"\r\n\r\n")


def test_an_idle_adapter_undoes_a_stray_change(sites: Sites) -> None:
    description = unruly(sites)
    adapter, stray = sites.start(description), Path(description.environment["NOTES"], "stray")
    for _ in range(2):  # The operator may have acknowledged the first.
        stray.write_text("x")
        until(lambda: adapter.prepare_next_request() or not stray.exists(), "the change is undone")
        assert notices(adapter, STRAY_CHANGE) == ["a process without the shim changed notes: file stray"]


@pytest.fixture
def small_disk(sites: Sites) -> Iterator[Path]:
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=48m", "tmpfs", sites.root], check=True)
    yield sites.root
    subprocess.run(["umount", "--lazy", sites.root], check=True)


@pytest.mark.disk
@pytest.mark.parametrize("page", ["fill-store", long("fill-scratch")])
def test_a_request_that_fills_the_disk_is_undone(sites: Sites, small_disk: Path, page: str) -> None:
    scratch = small_disk / "scratch"
    scratch.mkdir()
    adapter = sites.start(unruly(sites, {"SCRATCH": str(scratch)}, scratch_directories=[str(scratch)]))
    execute(adapter, get("/write?kept"))
    before = state_parts(adapter)
    for name in ("new", "kept"):
        reply, update = execute(adapter, get(f"/{page}?{name}"))
        assert (b"X-Spare-Error: disk-full" in reply, update, state_parts(adapter)) == (True, b"", before)
    assert list(scratch.iterdir()) == []
    assert execute(adapter, get("/write?more")).update
    assert adapter.sync() == adapter.cursor()


def test_a_request_may_not_write_more_than_the_disk_of_a_domain_holds(sites: Sites) -> None:
    adapter = sites.start(unruly(sites, disk_mib=8))
    assert b"X-Spare-Error: disk-full" in execute(adapter, get("/fill-store?large")).reply
    assert execute(adapter, get("/")).reply.endswith(b"\r\n\r\n")


def test_a_file_that_the_start_creates_and_keeps_open_gets_its_writes(sites: Sites) -> None:
    adapter = sites.start(unruly(sites, {"KEPT": "1"}))
    for word in ("first", "second"):
        assert word.encode() in execute(adapter, get(f"/append?{word}")).update


def test_the_application_is_restarted_if_an_undo_replaces_a_file_that_it_has_open(sites: Sites) -> None:
    description = unruly(sites, {"KEPT": "1"})
    kept = Path(description.environment["NOTES"], "kept")
    kept.parent.mkdir(exist_ok=True)
    kept.touch()
    adapter = sites.start(description)
    kept.unlink()
    assert b"appended" in execute(adapter, get("/append?appended")).update


def test_a_failed_warm_up_is_reported_and_the_service_still_runs(sites: Sites) -> None:
    adapter = sites.start(unruly(sites, warm_up=[Request("/broken"), Request("/")]))
    assert notices(adapter, WARM_UP_FAILED) == ["the warm-up request for /broken returned status 500"]
    assert execute(adapter, get("/")).reply.startswith(b"HTTP/1.1 200 ")


def test_a_service_that_only_returns_errors_is_reported_until_it_answers(sites: Sites) -> None:
    adapter = sites.start(unruly(sites))
    for count in range(1, 22):
        execute(adapter, get(f"/broken?{count}"))
        assert notices(adapter, REQUESTS_FAILING) == ["status 500"] * (count >= 20)
    execute(adapter, get("/"))
    assert notices(adapter, REQUESTS_FAILING) == [""]


def test_a_high_share_of_failures_is_reported_until_it_ends(sites: Sites) -> None:
    adapter = sites.start()
    for count in range(1, 7):
        execute(adapter, get("/fifo"))
        assert notices(adapter, REQUESTS_FAILING) == ["unsupported-change"] * (count >= 5)
    for _ in range(20):
        execute(adapter, get("/"))
    assert notices(adapter, REQUESTS_FAILING) == [""]
