"""From empty hosts to PostgreSQL at a floating address, where psycopg commits while the holder loses power."""

import contextlib
import itertools
import re
import select
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import psycopg
import pytest

from tests.hosts.front import ADDRESS, DOMAIN, Front, acme_front
from tests.hosts.pebble import Pebble
from tests.hosts.sites import Site
from tests.hosts.testbed import TIMEOUT_S, Bed, paced
from tests.tiers import release
from tests.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.netns, pytest.mark.timeout(3600)]

TRY_LOCK = "SELECT pg_try_advisory_lock(1)"


def database_site(bed: Bed, directory: Path, mode: str) -> Site:
    """Return what `spare init` writes, with its image."""
    site, front = Site(bed, directory, mode, driver="lxc"), ["--address", ADDRESS, "--domain", DOMAIN]
    if mode != "spare":
        front += ["--front-hosts", ",".join(host.address for host in bed.start("first", "second"))]
    site.init("postgresql", *front)
    description = site.directory / "service.toml"  # a build wants three times the disk's size to be free
    description.write_text(re.sub("disk_mib = .*", "disk_mib = 2048", description.read_text()))
    site.build_image()
    return site


def connect(front: Front, sslmode: str = "verify-full") -> psycopg.Connection[Any]:
    password = (front.site.directory / "secrets/password").read_text().strip()
    text = f"host={DOMAIN} hostaddr={ADDRESS} user=app sslmode={sslmode} sslrootcert={front.root_file}"
    text += " gssencmode=disable connect_timeout=20 keepalives_idle=10 keepalives_interval=5"
    return front.site.bed.call(lambda: psycopg.connect(text, password=password, autocommit=True))


def session(front: Front) -> psycopg.Connection[Any]:
    def attempt() -> psycopg.Connection[Any] | None:
        try:
            return connect(front)
        except psycopg.OperationalError as error:
            print(error, flush=True)
            return None

    return until(paced(attempt), "a connection")


def keep_committing(front: Front, acknowledged: list[int], is_over: threading.Event) -> None:
    """Send each number once, whatever becomes of it."""
    numbers = itertools.count()
    while not is_over.is_set():
        with contextlib.suppress(psycopg.OperationalError), session(front) as connection:
            while not is_over.wait(0.05):
                with connection.transaction():
                    connection.execute("INSERT INTO numbers VALUES (%s)", [number := next(numbers)])
                acknowledged.append(number)


def lose_the_holder(front: Front) -> list[int]:
    """Return the numbers that were acknowledged before and after the power cut. The host comes back."""
    (holder,), acknowledged, is_over = front.holders(), [], threading.Event()
    with ThreadPoolExecutor() as threads:
        writer = threads.submit(keep_committing, front, acknowledged, is_over)
        try:
            until(lambda: len(acknowledged) >= 20 or writer.done(), "commits")
            holder.cut_power()
            count = len(acknowledged)
            until(lambda: len(acknowledged) >= count + 20 or writer.done(), "commits on the standby")
        finally:
            is_over.set()
        writer.result()
    front.site.bed.power_on(holder)
    front.wait_until_whole()
    return acknowledged


def hand_over(front: Front) -> None:
    """An idle session outlasts a renewal, but not the move of the address. Its lock is then free."""
    (holder,) = front.holders()
    with session(front) as idle:
        assert idle.execute(TRY_LOCK).fetchone() == (True,)
        front.site.certificate("renew")
        with session(front) as other:
            assert other.execute(TRY_LOCK).fetchone() == (False,)
        holder.run("systemctl restart spare-keepalived@shop")
        assert select.select([idle], [], [], TIMEOUT_S)[0], "the client has not noticed"
        with pytest.raises(psycopg.OperationalError):
            idle.execute("SELECT 1")
    until(paced(lambda: not holder.run("ss -Htn state established sport 7480")), "the former holder's sessions")
    with session(front) as other:
        assert (other.execute(TRY_LOCK).fetchone(), holder in front.holders()) == ((True,), False)


@pytest.mark.parametrize("mode", ["spare", release("rebft")])
def test_every_acknowledged_row_outlasts_the_holder_of_the_address(
    bed: Bed, tmp_path: Path, pebble: Pebble, mode: str
) -> None:
    front = acme_front(database_site(bed, tmp_path, mode), pebble)
    assert f"postgresql://{DOMAIN}:5432/" in front.site.run("deploy")
    with session(front) as connection:
        connection.execute("CREATE TABLE numbers (number integer)")
    with pytest.raises(psycopg.OperationalError, match="TLS"):
        connect(front, "disable")
    assert front.fetch("/sql/read", "--data", "", "--write-out", "%{http_code}") == "404"
    acknowledged = lose_the_holder(front)
    hand_over(front)
    with session(front) as connection:
        stored = Counter(number for (number,) in connection.execute("SELECT number FROM numbers"))
    print(f"{len(acknowledged)} rows were acknowledged, and {stored.total()} are stored")
    assert {stored[number] for number in acknowledged} == set(stored.values()) == {1}
