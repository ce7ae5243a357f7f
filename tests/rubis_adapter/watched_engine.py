"""An update manager of a test's own, on the database of a running replica."""

from collections.abc import Callable
from datetime import datetime
from decimal import Decimal

from sqlalchemy import Connection, Engine, select

from rubis_adapter.databases import open_engine
from rubis_adapter.schema import SERVICE_TABLES, bids, categories, regions, users
from rubis_adapter.update_manager.manager import UpdateManager
from rubis_adapter.update_manager.row_images import RowImage, decode_images
from tests.rubis_adapter.running_replica import RunningReplica

NOW = datetime(2030, 1, 2, 3, 4, 5)  # noqa: DTZ001 - the databases hold UTC without a zone
BID = {"id": 1001, "user_id": 3, "item_id": 25, "qty": 1, "bid": Decimal("7.25"), "max_bid": Decimal("9.10")}
BID_ROW = BID | {"date": NOW}
BIDS, CATEGORIES, REGIONS, USERS = (SERVICE_TABLES.index(table) for table in (bids, categories, regions, users))


class Watched:
    """An engine of the application's user with an update manager of its own."""

    def __init__(self, site: RunningReplica) -> None:
        self.engine: Engine = open_engine(site.replica.processes.database.application_url())
        self.manager = UpdateManager(self.engine)
        self.sequence = site.adapter.cursor()

    def update_of(self, change: Callable[[Connection], object]) -> bytes:
        """Runs one request with one transaction."""
        self.manager.begin(self.sequence)
        with self.engine.begin() as connection:
            change(connection)
        self.sequence += 1
        return self.manager.finish()

    def images_of(self, change: Callable[[Connection], object]) -> list[RowImage]:
        update_bytes = self.update_of(change)
        return decode_images(update_bytes) if update_bytes else []


def category_names(watched: Watched) -> dict[int, str]:
    with watched.engine.connect() as connection:
        return {row.id: row.name for row in connection.execute(select(categories))}
