"""The setup lets a first migration finish, and refuses a service that no replica could run."""

from dataclasses import replace
from pathlib import Path

import pytest

from exec_wrapper.adapters import offline
from exec_wrapper.adapters.errors import StartFailed
from exec_wrapper.adapters.http import first_start
from exec_wrapper.protocol.description import Request
from tests.exec_wrapper.adapters.http.conftest import execute, get
from tests.tiers import long

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def _short_limits(monkeypatch):
    monkeypatch.setattr(first_start, "QUIET_S", 0.5)
    monkeypatch.setattr(first_start, "SECOND_START_EXTRA_S", 10)
    monkeypatch.setattr(first_start, "UNAVAILABLE_S_MAX", 0)


def describe(sites, pages=("/",), **variables):
    description = sites.describe(warm_up=list(map(Request, pages)))
    (process,) = description.processes
    process = replace(process, command=[*process.command[:-1], "migrating_site:application"])
    return replace(description, processes=[process], environment=description.environment | variables)


@pytest.mark.parametrize("pages", [["/"], long([])])
def test_a_migration_behind_a_listening_server_is_finished(sites, pages):
    adapter = sites.start(offline.set_up(describe(sites, pages, BATCHES="60")))
    assert execute(adapter, get("/")).reply.startswith(b"HTTP/1.1 200 ")


@pytest.mark.parametrize(
    ("way", "cause"),
    [
        long("exits", "does not start a second time"),
        ("stays", "cannot answer after its second start: the request for / returned status 503"),
    ],
)
def test_a_service_that_cannot_answer_is_refused(sites, way, cause):
    with pytest.raises(StartFailed, match=cause):
        offline.set_up(describe(sites, HANGS=way))


@pytest.mark.long
def test_a_start_that_never_ends_is_refused(sites, monkeypatch):
    monkeypatch.setattr(first_start, "START_S_MAX", 1)
    with pytest.raises(StartFailed, match=r"still works on its start after 1 s: .* status 503"):
        offline.set_up(describe(sites, BATCHES="100000"))


@pytest.mark.long
def test_the_check_leaves_no_writes_and_allows_a_site_without_data(sites):
    description = describe(sites, ["/", "/empty"])
    notes = Path(description.environment["NOTES"])
    (notes / "schema").write_text("done")
    offline.set_up(description)
    assert [path.name for path in notes.iterdir()] == ["schema"]
