"""The adapter finds a changed byte in every database."""

import pytest

from exec_wrapper.protocol.wire import SCRUB_CLEAN, SCRUB_DAMAGED, SCRUB_RUNNING
from exec_wrapper.scrub.steps import Scrubber
from tests.rubis_adapter.replicas import KINDS
from tests.waiting import until

pytestmark = pytest.mark.db


def scrub(site):
    scrubber = Scrubber(site.adapter.check_disk)
    until(lambda: scrubber.step(is_idle=True) or scrubber.report.state != SCRUB_RUNNING, "the check ends")
    return scrubber.report


@pytest.mark.parametrize("kind", KINDS)
def test_a_changed_byte_of_a_row_is_found(replicas, kind):
    with replicas.running(kind) as site:
        assert scrub(site).state == SCRUB_CLEAN
        data = site.configuration.data_dir
        files = (*data.glob("*/*.ibd"), *data.glob("base/*/*"), *data.glob("*.sqlite"))
        path = next(file for file in files if b"password7" in file.read_bytes())
        with path.open("r+b") as file:
            file.seek(path.read_bytes().index(b"password7"))
            file.write(b"q")
        report = scrub(site)
        assert report.state == SCRUB_DAMAGED
        assert str(path) in report.text
