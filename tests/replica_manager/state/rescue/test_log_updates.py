"""A journal that lags is completed from the log of a best-effort cell that has lost power."""

import http.client
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from exec_wrapper.stores.journal import Journal
from replica_manager.config.schema import Config
from replica_manager.protocol.identifiers import DomainId
from replica_manager.state.rescue.disks import complete_journal
from tests.replica_manager.proxy.web_cell import TIMEOUT_S, web_cell

pytestmark = pytest.mark.slow
UPDATES = [b"/%d\nvalue" % number for number in range(5)]


@pytest.fixture(scope="module")
def config() -> Iterator[Config]:
    rest = 'determinism = "best-effort"\n[timeouts]\ncrash_ms = 30_000\n'
    with web_cell(service="tests.replica_manager.proxy.http.upload_service", rest=rest) as cell:
        with closing(http.client.HTTPConnection(*cell.http_address(0), timeout=TIMEOUT_S)) as connection:
            for number in range(len(UPDATES)):
                connection.request("PUT", f"/{number}", b"value")
                reply = connection.getresponse()
                assert (reply.status, len(reply.read())) == (200, 64)
        cell.kill("server 0", "server 1", "witness 0")
        yield cell.config


def completed(config: Config, domain: str, cursor: int, directory: Path) -> list[tuple[int, bytes]] | None:
    """Return the updates that a journal with this cursor gets; None if the domain holds no state."""
    directory.mkdir()
    with closing(Journal.create(directory / "journal", cursor, [])) as journal:
        return list(journal.updates()) if complete_journal(config, DomainId(domain), journal, directory) else None


def test_a_journal_gets_every_acknowledged_update_from_its_cursor_on(config: Config, tmp_path: Path) -> None:
    updates = completed(config, "s0.g2", 1, tmp_path / "all")
    assert [update for _, update in updates] == UPDATES
    assert completed(config, "s0.g2", updates[2][0] + 1, tmp_path / "rest") == updates[3:]


def test_a_domain_that_never_had_the_state_is_no_copy(config: Config, tmp_path: Path) -> None:
    assert completed(config, "s0.g9", 1, tmp_path / "fresh") is None
