"""The generic adapter over a real gunicorn with a directory of files."""

import subprocess
import sys
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from exec_wrapper import adapter_contract
from exec_wrapper.adapter_contract import make_context, state_parts
from exec_wrapper.adapters.__main__ import main
from exec_wrapper.adapters.errors import StartFailed
from exec_wrapper.adapters.http.adapter import GenericAdapter
from exec_wrapper.adapters.offline import set_up
from exec_wrapper.errors import UsageError
from exec_wrapper.protocol.description import (
    Barrier,
    Description,
    Process,
    Request,
    Step,
    parse_description,
)
from exec_wrapper.protocol.operator_requests import COMMAND, JOB, PREFIX, OperatorRequest
from exec_wrapper.service_adapter import Rewindable, SequencedUpdate
from tests.exec_wrapper.adapters.http.conftest import USER, Sites, execute, execute_within, get, post
from tests.needs import static_busybox

pytestmark = pytest.mark.slow


REQUESTS = [post("/"), get("/"), get("/random"), get("/late"), get("/forbidden"), post("/", b"more"), get("/")]


@pytest.fixture(scope="module")
def adapter(shim_library: str) -> Iterator[GenericAdapter]:
    """One site for the tests that do not depend on its content."""
    sites = Sites(shim_library)
    adapter = sites.start()
    adapter.limit_results(1 << 20)
    yield adapter
    sites.close()


def test_a_warm_replica_and_a_promoted_passive_one_agree(sites: Sites) -> None:
    active, passive = sites.start(), sites.start(warm_up=[Request("/visit"), Request("/random")])
    assert isinstance(active, Rewindable)
    assert state_parts(active) == state_parts(passive), "warming up must leave the state unchanged"
    updates = [SequencedUpdate(active.cursor(), execute(active, request).update) for request in REQUESTS]
    passive.apply_updates([update for update in updates if update.update], len(updates))
    for request in REQUESTS:
        assert execute(active, request) == execute(passive, request)
    assert state_parts(active) == state_parts(passive)


@pytest.mark.long
def test_the_adapter_contract(sites: Sites) -> None:
    descriptions: dict[int, Description] = {}

    def start(description: Description | None = None) -> GenericAdapter:
        description = description or sites.describe()
        adapter = sites.start(description)
        descriptions[id(adapter)] = description
        return adapter

    def reopen(adapter: Any) -> GenericAdapter:
        adapter.close()
        return start(descriptions[id(adapter)])

    adapter_contract.check_adapter(start, REQUESTS, reopen)


def test_a_reply_has_the_agreed_date_and_the_services_headers(adapter: GenericAdapter) -> None:
    context = make_context(adapter.cursor())._replace(timestamp_us=0)
    assert adapter.execute(get("/large?3"), context).reply == (
        b"HTTP/1.1 200 OK\r\nDate: Thu, 01 Jan 1970 00:00:00 GMT\r\nContent-Type: text/plain\r\n"
        b"Set-Cookie: a=1\r\nSet-Cookie: b=2\r\nContent-Length: 3\r\n\r\n\0\0\0"
    )


def test_a_write_after_the_reply_belongs_to_the_request(adapter: GenericAdapter) -> None:
    assert b"late" in execute(adapter, get("/late")).update
    assert execute(adapter, get("/")).update == b""


@pytest.mark.parametrize(
    ("request_bytes", "status", "name"),
    [
        (post("/crash"), 502, "service-crashed"),
        (post("/fifo"), 500, "unsupported-change"),
        (post("/", bytes(range(256)) * 8192), 507, "update-too-large"),
        (get("/large?2000000"), 502, "reply-too-large"),
        (post("/%66orbidden"), 403, "refused"),
        (post("/")[:-1], 400, "bad-request"),
        (PREFIX + b"[1]", 400, "bad-request"),
        (OperatorRequest(COMMAND, "note", ["die"]).encode(), 502, "service-crashed"),
        (OperatorRequest(COMMAND, "other").encode(), 404, "unknown-command"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_a_request_that_fails_changes_nothing_and_the_service_continues(
    adapter: GenericAdapter, request_bytes: bytes, status: int, name: str
) -> None:
    before, sequence = state_parts(adapter), adapter.cursor()
    reply, update = execute(adapter, request_bytes)
    assert reply.startswith(b"HTTP/1.1 %d " % status)
    assert f"\r\nX-Spare-Error: {name}\r\n".encode() in reply
    assert (update, state_parts(adapter), adapter.cursor()) == (b"", before, sequence + 1)
    assert execute(adapter, post("/")).reply.startswith(b"HTTP/1.1 200 ")


def test_a_request_that_hangs_or_stops_the_server_is_undone(sites: Sites) -> None:
    adapter = sites.start()
    for path, timeout_ms, status in (("/hang", 1000, b"504"), ("/stop-server", 60_000, b"502")):
        reply, update = execute_within(adapter, post(path), timeout_ms)
        assert (reply.split()[1], update) == (status, b"")
        assert execute(adapter, get("/")).reply.endswith(b"\r\n\r\n[]")


def test_a_reply_over_the_limit_keeps_the_requests_update(adapter: GenericAdapter) -> None:
    reply, update = execute(adapter, post("/large?2000000"))
    assert b"reply-too-large" in reply
    assert update


def test_commands_and_periodic_jobs_run_under_shim_and_capture(adapter: GenericAdapter) -> None:
    reply, update = execute(adapter, OperatorRequest(COMMAND, "note", ["fail"], "its input").encode())
    assert b"\r\nX-Spare-Exit-Status: 3\r\n" in reply
    assert reply.endswith(b"\r\n\r\n1700000000\n")
    assert b"fail" in update
    for job in ("visit", "daily"):
        assert execute(adapter, OperatorRequest(JOB, job).encode()).update


def test_a_rewind_drops_the_caches_of_workers(sites: Sites) -> None:
    adapter = sites.start(replace_workers=True)
    execute(adapter, post("/"))
    assert not execute(adapter, get("/cached")).reply.endswith(b"notes:")
    adapter.rewind(1)
    assert execute(adapter, get("/cached")).reply.endswith(b"notes:")


def test_a_change_between_requests_is_undone_before_the_next_one(sites: Sites) -> None:
    description = sites.describe()
    adapter = sites.start(description)
    Path(description.environment["NOTES"], "intruder").write_text("x")
    reply, update = execute(adapter, get("/"))
    assert (reply[-2:], update) == (b"[]", b"")


def test_set_up_and_offline_operations_carry_a_state_to_another_instance(sites: Sites) -> None:
    def command_line(description: Description) -> Callable[..., int]:
        path = Path(description.run_directory).with_suffix(".json")
        path.write_text(description.to_json())
        return lambda *arguments: main(["--description", str(path), *map(str, arguments)])

    steps = {
        "steps_before_start": [Step("first", 'echo one >"$NOTES/first"', USER)],
        "steps_after_start": [Step("second", 'cp "$NOTES/first" "$NOTES/second"', USER)],
    }
    target = sites.describe()
    first, second = command_line(sites.describe(**steps)), command_line(target)
    assert first("setup") == 0
    assert first("give-state", sites.root / "state") == 0
    assert second("set-state", sites.root / "state", "--point", 7) == 0
    adapter = sites.start(target)
    assert adapter.cursor() == 7
    assert b"('second', 4," in execute(adapter, get("/")).reply


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"processes": [Process("app", ["false"], USER, ready_address="unix:/none")]}, "'app' exited with status 1"),
        ({"processes": [Process("app", ["true"], "no-such-user")]}, "no user 'no-such-user'"),
        ({"shim_path": "/none"}, "shim /none is missing"),
    ],
)
def test_a_service_that_cannot_start_names_the_cause(sites: Sites, changes: dict[str, Any], message: str) -> None:
    with pytest.raises(StartFailed, match=message):
        sites.start(**changes)


def test_the_setup_refuses_a_static_server_before_its_first_step(sites: Sites) -> None:
    description = sites.describe(steps_before_start=[Step("never", "false", USER)])
    server = replace(description.processes[0], command=[str(static_busybox()), "httpd"])
    with pytest.raises(StartFailed, match="busybox, which is static and not written in Go"):
        set_up(replace(description, processes=[server]))


LATE_BARRIER = """
import http.server, os, socketserver, sys, time
path, *statuses = sys.argv[1:]
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response_only(int(statuses.pop(0)) if statuses else 200)
        self.end_headers()
time.sleep(0.3)
if os.path.exists(path):
    os.unlink(path)
socketserver.UnixStreamServer(path, Handler).serve_forever()
"""


def with_late_barrier(sites: Sites, *statuses: str) -> Description:
    """The process counts as ready before its socket exists.  It then answers with `statuses`, and later with 200."""
    path = f"{sites.root}/barrier"
    process = Process("app", [sys.executable, "-c", LATE_BARRIER, path, *statuses], USER)
    return sites.describe(processes=[process], http_address=f"unix:{path}", barrier=Barrier(path="/ping"))


def test_a_start_and_a_restart_wait_until_the_barrier_answers(sites: Sites) -> None:
    adapter = sites.start(with_late_barrier(sites, "502"))
    assert execute(adapter, get("/")).reply.startswith(b"HTTP/1.1 200 ")
    adapter.set_state(5, adapter.state_format, iter(state_parts(adapter)))
    assert execute(adapter, get("/")).reply.startswith(b"HTTP/1.1 200 ")


def test_a_wrong_barrier_path_fails_the_start_at_once(sites: Sites) -> None:
    with pytest.raises(StartFailed, match="GET /ping returned status 404"):
        sites.start(with_late_barrier(sites, "404"))


def test_a_description_survives_its_json_form(sites: Sites) -> None:
    description = sites.describe()
    assert parse_description(description.to_json()) == description
    with pytest.raises(UsageError, match=r"service.processes\[0\].command must be of type list"):
        parse_description('{"name": "a", "http_address": "b", "processes": [{"name": "c", "command": "d"}]}')


def test_a_shell_has_the_environment_of_a_service_that_is_not_running(sites: Sites) -> None:
    (sites.root / "shell.json").write_text(sites.describe(environment={"CODE": "7"}).to_json())
    line = [sys.executable, "-m", "exec_wrapper.adapters", "--description", sites.root / "shell.json", "shell"]
    assert subprocess.run([*line, "--user", USER, "sh", "-c", "exit $CODE"], check=False).returncode == 7
