"""No process of the application outlives a change of the stores that it has not made."""

from dataclasses import replace
from pathlib import Path

import pytest

from exec_wrapper.adapter_contract import state_parts
from exec_wrapper.adapters.http.adapter import GenericAdapter
from exec_wrapper.adapters.http.processes import is_alive
from exec_wrapper.protocol import groups
from exec_wrapper.protocol.description import Request
from exec_wrapper.protocol.wire import STARTING, STRAY_CHANGE, WARM_UP_FAILED, Notice
from exec_wrapper.service_adapter import SequencedUpdate
from tests.exec_wrapper.adapters.http.conftest import Sites, execute, execute_within, get, post

pytestmark = pytest.mark.slow
SITE = """
import os, pathlib, subprocess, time
file = pathlib.Path(os.environ["NOTES"], "records")
records = file.read_text().split() if file.exists() else []
with open(os.environ["STARTS"], "a") as starts:
    subprocess.run(os.environ["AT_START"], shell=True, stdout=starts)

def late(request, start_response):
    records.append(request["PATH_INFO"][1:])
    file.write_text(" ".join(records))
    if records[-1] == "hang":
        time.sleep(3600)
    start_response("500 Error" if records[-1] == "broken" else "200 OK", [])
    return [file.read_bytes()]
"""


def started(sites: Sites, at_start: str = "echo started", **others) -> GenericAdapter:
    description = sites.describe(**others)
    (sites.root / "sample_site.py").write_text(SITE)
    environment = {"STARTS": str(sites.root / "starts"), "AT_START": at_start}
    changes = {"working_directory": str(sites.root), "environment": environment}
    return sites.start(replace(description, processes=[replace(description.processes[0], **changes)]))


def starts(sites: Sites) -> list[str]:
    return (sites.root / "starts").read_text().split()


def test_a_file_that_is_read_at_the_start_keeps_its_records_through_an_undo_and_an_update(sites: Sites) -> None:
    adapter = started(sites)
    cursor, first = adapter.cursor(), execute(adapter, post("/a"))
    adapter.rewind(cursor)
    assert execute(adapter, post("/undone")).reply.endswith(b"\r\nundone")
    adapter.rewind(cursor)
    adapter.apply_updates([SequencedUpdate(cursor, first.update)], cursor)
    assert execute(adapter, post("/b")).reply.endswith(b"\r\na b")
    assert execute(adapter, post("/c")).reply.endswith(b"\r\na b c")
    assert len(starts(sites)) == 3


def test_a_failed_request_costs_one_start(sites: Sites) -> None:
    adapter = started(sites)
    assert execute_within(adapter, get("/hang"), 200).update == b""
    assert execute(adapter, post("/a")).reply.endswith(b"\r\na")
    assert len(starts(sites)) == 2


def test_a_process_that_has_detached_itself_is_restarted_too(sites: Sites) -> None:
    adapter = started(sites, "sleep 3600 > /dev/null & echo $!")
    cursor = adapter.cursor()
    execute(adapter, post("/a"))
    adapter.rewind(cursor)
    execute(adapter, post("/b"))
    assert [is_alive(int(pid)) for pid in starts(sites)] == [False, True]


def test_the_manager_is_told_of_a_start_only_while_it_lasts(sites: Sites) -> None:
    adapter, told = started(sites), list[tuple[Notice, int]]()
    adapter.use_notice_sender(lambda notice: told.append((notice, len(starts(sites)))) is None)
    cursor = adapter.cursor()
    execute(adapter, post("/a"))
    assert told == []
    adapter.rewind(cursor)
    execute(adapter, post("/b"))
    assert (told[0], told[-1]) == ((Notice(STARTING, "yes"), 1), (Notice(STARTING, ""), 2))


RESERVES = 'echo started; echo block >> "$NOTES/blocks"'


def blocks(adapter: GenericAdapter) -> int:
    file = Path(adapter._description.environment["NOTES"], "blocks")
    return len(file.read_text().split()) if file.exists() else 0


@pytest.mark.parametrize("replace_workers", [False, True])
def test_a_start_that_writes_is_part_of_the_next_request(sites: Sites, replace_workers: bool) -> None:
    options = {"replace_workers": replace_workers, "warm_up": [Request("/warm")]}
    active, other, passive = (started(sites, RESERVES, **options) for _ in range(3))
    assert blocks(active) == 0
    for request in (post("/a"), post("/b")):
        cursor, outcome = active.cursor(), execute(active, request)
        assert execute(other, request) == outcome
        passive.apply_updates([SequencedUpdate(cursor, outcome.update)], cursor)
    assert (blocks(active), state_parts(passive)) == (2, state_parts(active))

    taken_over = execute(passive, post("/c"))
    assert (taken_over.reply.endswith(b"\r\na b c"), taken_over) == (True, execute(active, post("/c")))
    assert STRAY_CHANGE not in dict(passive.take_notices())


def test_the_application_stays_as_soon_as_its_start_no_longer_writes(sites: Sites) -> None:
    adapter = started(sites, 'echo started; [ -e "$NOTES/blocks" ] || echo block > "$NOTES/blocks"')
    execute(adapter, post("/a"))
    execute(adapter, post("/b"))
    count = len(starts(sites))
    assert execute(adapter, post("/c")).reply.endswith(b"\r\na b c")
    assert (len(starts(sites)), blocks(adapter)) == (count, 1)


def test_a_warm_up_page_that_fails_is_reported_although_the_start_writes(sites: Sites) -> None:
    adapter = started(sites, RESERVES, warm_up=[Request("/broken")])
    assert dict(adapter.take_notices())[WARM_UP_FAILED].endswith("/broken returned status 500")
    assert (execute(adapter, post("/a")).reply.endswith(b"\r\na"), blocks(adapter)) == (True, 1)


@pytest.mark.parametrize("replace_workers", [False, True])
def test_no_process_outlives_the_undo_of_its_start(sites: Sites, replace_workers: bool) -> None:
    adapter = started(sites, RESERVES, replace_workers=replace_workers)
    cursor, first = adapter.cursor(), execute(adapter, post("/a"))
    adapter.rewind(cursor)
    assert execute(adapter, post("/a")) == first
    assert execute_within(adapter, get("/hang"), 200).update == b""
    assert blocks(adapter) == 1
    assert execute(adapter, groups.encode_envelope([post("/b"), post("/c")])).reply.endswith(b"\r\na b c")
    assert blocks(adapter) == 2
    assert STRAY_CHANGE not in dict(adapter.take_notices())
