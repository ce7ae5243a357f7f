"""A database stores values other than those it was given, and none of them reaches a passive database.

Only the database of s1.g1 rounds bids to tens, with a trigger; all domains run the same Python code. The replicas agree
on a bid that is a multiple of ten. Any other bid makes the two active databases differ, and a passive replica decides.
"""

import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from decimal import Decimal
from functools import partial
from pathlib import Path
from typing import NamedTuple

import pytest

from benchmarks.chaos.auction_databases import database_on
from images.catalog import Image
from tests.tiers import release
from tests.vm.auction_users import AuctionUser, auction_user
from tests.vm.vm_cell import OperatedCell, inside, new_cell_file, write_cell
from tests.waiting import BOOT_TIMEOUT_S, until

pytestmark = [pytest.mark.vm, pytest.mark.long]

START_US = 1_700_000_000_000_000
"""When the image's data set begins."""
REFRESH_UPDATES_MAX = 5
AGREED_ITEM, CONTESTED_ITEM, LATER_ITEM = 1000, 1001, 1002
FIRST_BID = Decimal(1_000_000)
"""Above every bid of the data set."""
CONTESTED_BID, ROUNDED_BID = Decimal("2000005.55"), Decimal("2000010.00")
BIDDER, CONTESTER, READER, LATER_BIDDER = 2, 3, 4, 5
HONEST, ROUNDING = "s0.g1", "s1.g1"


@pytest.fixture(params=["lxc", release("libvirt")])
def cell(
    request: pytest.FixtureRequest, directory: Path, rubis_image: Image, rounding_image: Image
) -> Iterator[OperatedCell]:
    """Server 0 stores what it is given; server 1 boots the image whose database rounds in its first domain."""
    file = write_cell(
        new_cell_file(directory),
        rubis_image,
        request.param,
        fault_injection=True,
        # The test queries the databases of containers, so it needs them running.
        cell={"network": "namespaces", "passive_mode": "running" if request.param == "lxc" else "suspended"},
        service={"clock_start_us": START_US},
        updates={"refresh_updates_max": REFRESH_UPDATES_MAX},
        server=[{"id": 0}, {"id": 1, "image": rounding_image.image_id}],
    )
    with OperatedCell(file).running() as cell:
        yield cell


class Bids(NamedTuple):
    """What a database knows of the bids of this test, oldest first."""

    agreed: list[Decimal]
    contested: list[Decimal]
    later: list[Decimal]
    contested_item_max: Decimal
    """Highest bid according to the item's own row."""


def test_nothing_of_a_rounded_value_reaches_a_passive_database(cell: OperatedCell) -> None:
    """The disputed bid is answered, the rounding replica is replaced, and all other databases hold the exact value."""
    with auction_user(cell, 1, BIDDER) as bidder:
        agreed = _bid_until_on_disks(cell, bidder, AGREED_ITEM)
    for domain, row in cell.domains("passive").items():
        assert row["cursor"] > 1, f"{domain} was refreshed"
    with auction_user(cell, 0, CONTESTER) as contester, auction_user(cell, 1, READER) as reader:
        contester.see(contester.bid_page(CONTESTED_ITEM, CONTESTED_BID))
        shown = reader.see(f"ViewBidHistory?itemId={CONTESTED_ITEM}").replace(",", "")
    assert str(CONTESTED_BID) in shown
    assert str(ROUNDED_BID) not in shown
    _require_conviction(cell)
    until(cell.is_whole, "redundancy is restored", BOOT_TIMEOUT_S)
    with auction_user(cell, 0, LATER_BIDDER) as later_bidder:
        later = _bid_until_on_disks(cell, later_bidder, LATER_ITEM)
    remaining = {*cell.domains("active"), *cell.domains("passive")}
    assert len(remaining) == 4
    assert ROUNDING not in remaining

    if cell.config.hypervisor.driver == "libvirt":
        cell.kill_everything()  # an orderly end would take the disks with it
    with ThreadPoolExecutor(2) as readers:  # a database each
        on_disks = readers.map(partial(_bids_of, cell), sorted(remaining))
    for domain, on_disk in zip(sorted(remaining), on_disks, strict=True):
        assert on_disk.agreed == agreed, domain
        assert (on_disk.contested, on_disk.contested_item_max) == ([CONTESTED_BID], CONTESTED_BID), domain
        assert len(on_disk.later) >= REFRESH_UPDATES_MAX, domain
        assert on_disk.later == later[: len(on_disk.later)], domain


def _bid(user: AuctionUser, item: int, count: int, done: int = 0) -> list[Decimal]:
    """Place `count` bids in tens on an item, each above the `done` ones before; return them."""
    amounts = [FIRST_BID + 10 * (done + number) for number in range(1, count + 1)]
    for amount in amounts:
        assert str(amount) in user.see(user.bid_page(item, amount)).replace(",", "")
    return amounts


def _bid_until_on_disks(cell: OperatedCell, bidder: AuctionUser, item: int) -> list[Decimal]:
    """Place bids until the first ones are on the disk of every domain; return all."""
    placed = _bid(bidder, item, 2 * REFRESH_UPDATES_MAX)
    position = cell.status(0)["delivered"]

    def on_disks() -> bool:
        placed.extend(_bid(bidder, item, 1, len(placed)))
        return all(row["durable"] >= position for row in cell.status(0)["servers"])

    until(on_disks, "every domain has the first bids on its disk")
    return placed


def _require_conviction(cell: OperatedCell) -> None:
    """Only server 1's first database voted against the stable result, and it was retired for that."""
    until(lambda: _accused(cell) == {ROUNDING}, "the rounding domain is found out")
    first = min(event["data"]["sequence"] for event in cell.events("vote_contradicts"))
    explained = cell.ask_spare("explain", str(first))
    verdicts = {vote["domain"]: vote["verdict"] for vote in explained["votes"]}
    assert explained["outcome"] == "stable"
    assert (verdicts.pop(ROUNDING), verdicts[HONEST]) == ("differs", "agrees")
    assert list(verdicts.values()).count("agrees") >= 2, "two databases that store what they are given"
    until(lambda: ROUNDING in cell.domains("retired"), "the rounding domain is retired")


def _accused(cell: OperatedCell) -> set[str]:
    return {event["data"]["domain"] for event in cell.events("vote_contradicts")}


def _bids_of(cell: OperatedCell, domain: str) -> Bids:
    """Query the database in a container, or the one on the disk of a killed virtual machine."""
    items = (AGREED_ITEM, CONTESTED_ITEM, LATER_ITEM)
    queries = [f"SELECT bid FROM bids WHERE item_id = {item} AND bid > {FIRST_BID} ORDER BY id" for item in items]
    queries.append(f"SELECT max_bid FROM items WHERE id = {CONTESTED_ITEM}")
    if cell.config.hypervisor.driver == "lxc":
        client = [*inside(cell, domain), "mariadb", "--socket=/run/rubis/database/mariadb.sock", "-N", "rubis", "-e"]
        columns = [subprocess.check_output([*client, query], text=True).split() for query in queries]
    else:
        with database_on(_disk_of(cell, domain)) as connection:
            columns = [connection.exec_driver_sql(query).scalars().all() for query in queries]
    agreed, contested, later, (highest,) = (list(map(Decimal, column)) for column in columns)
    return Bids(agreed, contested, later, highest)


def _disk_of(cell: OperatedCell, domain: str) -> Path:
    server = next(one for one in cell.config.server if one.id == int(domain[1]))
    (disk,) = (path for storage in server.storage for path in Path(storage).glob(f"{domain}.qcow2"))
    return disk
