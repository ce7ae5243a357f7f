"""The databases, mail and backups of a release open whole; `stored_services` describes them."""

import json
import shutil

import pytest

from benchmarks.sites.outside_costs import SENDER
from tests.operations.mailing_site import set_rules
from tests.outside.servers import MailServer
from tests.postgres.conftest import sqlstate, value
from tests.tiers import long, sample
from tests.upgrade.recordings import versions_with
from tests.upgrade.stored_files import append_all, require_every_write, state_digests
from tests.upgrade.stored_services import APPENDS, RECIPIENTS, restore_service, rows_of, sql_session

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1200)]


@pytest.mark.long
@pytest.mark.db
@pytest.mark.parametrize("source", ["disks", "backup"])
@pytest.mark.parametrize("version", versions_with("postgresql.tar.xz"))
def test_the_database_keeps_its_rows_roles_indexes_and_sequences(make_cell, version, source) -> None:
    cell = make_cell()
    cell.directory.parent.chmod(0o755)  # for the user of the databases
    facts = restore_service(cell, version, "postgresql")
    if source == "disks":
        assert "restarting the cell from its disks" in cell.ok("cell", "up")
    else:
        cell.ok("restore", str(cell.directory / "backup.state"), "--fresh", "--yes")
    with sql_session(cell) as db:
        assert rows_of(db) == facts["rows"]
        assert value(db, "INSERT INTO notes (title) VALUES ('new') RETURNING id") == 51
        assert sqlstate(db, "INSERT INTO notes (title) VALUES (' NOTE 7')") == "23505"
        if version < 6:  # Release 0.5.0 creates a database with revision 2.
            assert sqlstate(db, "SELECT pg_postmaster_start_time()") == "0A000"
        rows = rows_of(db)
        assert "has revision 2" in cell.ok("service", "run", "finish-upgrade")
        assert rows_of(db) == rows
    with sql_session(cell, "tenant") as db:
        assert value(db, "SELECT pg_postmaster_start_time() < now()")
        assert value(db, "SELECT count(*) FROM notes") == 23
    cell.wait_whole()
    first, *others = state_digests(cell)
    assert others == [first] * 3


@pytest.mark.netns
@pytest.mark.parametrize("version", sample(versions_with("outbox.tar.xz"), keep=[6]))
def test_waiting_mail_is_sent_once(make_cell, version, tmp_path) -> None:
    cell = make_cell()
    assert len(restore_service(cell, version, "outbox")["items"]) == len(RECIPIENTS)
    with MailServer(tmp_path) as relay:
        set_rules(cell.directory, relay.section(SENDER))
        cell.ok("cell", "up")
        cell.wait("an empty outbox", lambda: not json.loads(cell.ok("outbox", "-o", "json"))["items"])
        assert sorted(mail.recipients for mail in relay.mails) == [[recipient] for recipient in RECIPIENTS]


@pytest.mark.parametrize("count", [long(2), 3])
@pytest.mark.parametrize("version", versions_with("repository.tar.xz"))
def test_the_repository_alone_restores_its_archived_writes(make_cell, version, count) -> None:
    cell = make_cell()
    points = restore_service(cell, version, "repository")["points"]
    shutil.rmtree(cell.directory / "state")
    cell.ok("restore", "--yes", *([f"--until={points[count - 1]['until']}"] if count < len(points) else []))
    require_every_write(cell, APPENDS[:count])
    assert set(state_digests(cell)) == {points[count - 1]["digest"]}


@pytest.mark.long
@pytest.mark.parametrize("version", versions_with("repository.tar.xz"))
def test_the_upgraded_cell_goes_on_with_its_repository(make_cell, version) -> None:
    cell = make_cell()
    restore_service(cell, version, "repository")
    cell.ok("cell", "up")
    cell.ok("backup")
    append_all(cell, [b"after the upgrade"])
    cell.ok("backup", "--verify")
    cell.ok("restore", "--fresh", "--yes")
    require_every_write(cell, [*APPENDS, b"after the upgrade"])
