"""A restarted application must answer like one that has kept running."""

from dataclasses import replace

import pytest

from exec_wrapper.protocol.description import Request
from tests.exec_wrapper.adapters.http.conftest import Sites, execute, get

pytestmark = pytest.mark.slow
SITE = """
import os
paths = []

def late(request, start_response):
    if not paths and os.environ["WRITES"]:
        with open(os.environ["NOTES"] + "/log", "a") as log:
            log.write("opened")
    paths.append(request["PATH_INFO"])
    start_response("200 OK", [])
    return [("seen " + " ".join(paths)).encode()]
"""


@pytest.mark.parametrize(("writes", "is_warm"), [("", True), pytest.param("yes", False, marks=pytest.mark.long)])
def test_a_restart_repeats_the_warm_up_unless_its_write_could_be_remembered(sites: Sites, writes, is_warm):
    description = sites.describe(warm_up=[Request("/warm")])
    (sites.root / "sample_site.py").write_text(SITE)
    changes = {"working_directory": str(sites.root), "environment": {"WRITES": writes}}
    adapter = sites.start(replace(description, processes=[replace(description.processes[0], **changes)]))
    cursor, first = adapter.cursor(), execute(adapter, get("/page"))
    assert first.reply.endswith(b"seen /warm /page" if is_warm else b"seen /page")
    assert bool(first.update) != is_warm
    adapter.rewind(cursor)
    assert execute(adapter, get("/page")) == first
