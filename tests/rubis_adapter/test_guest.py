"""The program that a domain runs: tiers, adapter and wrapper in one command, ended together."""

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from exec_wrapper.protocol.wire import (
    CLOSE_TOKEN,
    ApplyUpdates,
    Execute,
    Executed,
    Hello,
    Ping,
    Pong,
    Sync,
    WrapperHello,
)
from exec_wrapper.service_adapter import UPDATER_VARIABLE
from rubis_adapter.databases import open_engine
from rubis_adapter.guest import ReplicaOfRubis
from rubis_adapter.tiers.service_processes import DatabaseKind, ServiceConfiguration
from tests.rubis_adapter.guest_link import DEADLINE_SECONDS, Manager, group_members
from tests.rubis_adapter.replicas import KINDS, Replicas
from tests.rubis_adapter.running_replica import MINI, PART_BYTES_MAX, START_US, page_request
from tests.waiting import until

pytestmark = [pytest.mark.db, pytest.mark.long]


@pytest.fixture
def directory(replicas: Replicas, kind: DatabaseKind) -> Iterator[Path]:
    with replicas.directory(kind) as made:
        yield made


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL])
def test_a_guest_serves_and_ends_with_all_its_tiers(directory: Path, kind: DatabaseKind, number: int) -> None:
    link = directory / "link.sock"
    command = [sys.executable, "-m", "rubis_adapter.guest", "--link", f"unix:{link}", "--image", "an-image"]
    command += ["--database", kind, "--data-dir", str(directory / "data"), "--run-dir", str(directory / "run")]
    guest = subprocess.Popen(command, start_new_session=True, stderr=subprocess.DEVNULL)
    manager = Manager(link)
    try:
        hello = manager.ask(Hello(bytes(16), 2**24, 2**18))
        assert isinstance(hello, WrapperHello)
        assert (hello.cursor, hello.service, hello.image, hello.is_snapshot_concurrent) == (
            1,
            "rubis",
            "an-image",
            True,
        )
        request = page_request("StoreComment", itemId=25, to=4, rating=5, comment="Fine.", **{"from": 5})
        executed = manager.ask(Execute(0, 1, START_US, bytes(32), request))
        assert isinstance(executed, Executed)
        assert b" 200 OK" in executed.reply
        assert executed.update
        assert len(group_members(guest.pid)) >= (2 if kind is DatabaseKind.SQLITE else 4), "the wrapper and each tier"
    finally:
        manager.close()
        os.kill(guest.pid, number)
        guest.wait(DEADLINE_SECONDS)
    until(lambda: not group_members(guest.pid), "all tiers have ended")


@pytest.mark.parametrize("kind", KINDS)
def test_an_updater_runs_only_the_database_and_shuts_it_down(directory: Path, kind: DatabaseKind) -> None:
    link = directory / "link.sock"
    command = [sys.executable, "-m", "rubis_adapter.guest", "--link", f"unix:{link}", "--database", kind]
    command += ["--data-dir", str(directory / "data"), "--run-dir", str(directory / "run")]
    for cursor, is_updater in ((1, "1"), (8, "")):
        guest = subprocess.Popen(command, start_new_session=True, env={**os.environ, UPDATER_VARIABLE: is_updater})
        manager = Manager(link)
        try:
            assert manager.ask(Hello(bytes(16), 2**24, 2**18)).cursor == cursor
            assert (directory / "run/web").exists() != bool(is_updater)
            manager.ask(ApplyUpdates(cursor - 1, cursor + 6, ()))
            manager.ask(Sync())
            assert manager.ask(Ping(CLOSE_TOKEN)) == Pong(CLOSE_TOKEN)
            until(lambda guest=guest: len(group_members(guest.pid)) == 1, "only the wrapper is left")
        finally:
            manager.close()
            guest.kill()
            guest.wait(DEADLINE_SECONDS)
        link.unlink(missing_ok=True)


@pytest.mark.parametrize("kind", [DatabaseKind.MARIADB])
def test_an_updater_leaves_statistics_of_what_it_has_loaded(directory: Path, kind: DatabaseKind) -> None:
    replica = ReplicaOfRubis(ServiceConfiguration(kind, directory / "data", directory / "run", is_updater=True))
    with ExitStack() as cleanup:
        cleanup.callback(replica.stop)
        replica.start()
        replica.adapter.set_state(1, 1, iter(list(replica.adapter.take_state(1, 1, PART_BYTES_MAX))))
        replica.adapter.close_disk()
        replica.start()
        engine = open_engine(replica.processes.database.administrator_url())
        cleanup.callback(engine.dispose)
        with engine.connect() as connection:
            counts = dict(connection.exec_driver_sql("SELECT table_name, n_rows FROM mysql.innodb_table_stats").all())
    assert (counts["users"], counts["bids"], counts["buy_now"]) == (MINI.users, MINI.bids, MINI.buy_now)
