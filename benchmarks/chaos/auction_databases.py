"""Counts the tokens in the RUBiS databases. Separate from `databases`, because it needs the extra `rubis`."""

import shutil
import subprocess
import tempfile
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path

from sqlalchemy import Connection, select

from benchmarks.chaos.auction_tokens import bid_token, buy_token, comment_token, item_token, user_token
from benchmarks.chaos.databases import find_disk
from replica_manager.config.schema import Config
from rubis_adapter.databases import open_engine
from rubis_adapter.schema import bids, buy_now, comments, items, users
from rubis_adapter.tiers.service_processes import (
    DATABASE_ACCOUNTS,
    DatabaseKind,
    ServiceConfiguration,
    database_server,
)


def count_auction(config: Config, domains: Sequence[str]) -> Mapping[str, Counter[str]]:
    """Return the count of each token in each domain's database.

    Raises:
        AssertionError, OSError, SQLAlchemyError: a disk or database cannot be read.
    """
    return {domain: Counter(_auction_tokens(find_disk(config, domain))) for domain in domains}


def _auction_tokens(disk: Path) -> list[str]:
    with database_on(disk) as connection:
        rows = connection.execute(select(bids.c.item_id, bids.c.user_id, bids.c.max_bid)).all()
        tokens = [bid_token(item, user, f"{maximum:.2f}") for item, user, maximum in rows]
        bought = connection.execute(select(buy_now.c.item_id, buy_now.c.buyer_id, buy_now.c.id)).all()
        tokens += [token for item, buyer, number in bought if (token := buy_token(item, buyer, number))]
        tokens += [comment_token(text) for text in connection.execute(select(comments.c.comment)).scalars()]
        tokens += [item_token(text) for text in connection.execute(select(items.c.description)).scalars()]
        tokens += [user_token(name) for name in connection.execute(select(users.c.nickname)).scalars()]
        return tokens


# -- the database on a disk ------------------------------------------------------------------------------------
# Opens the database on the disk of a domain that was killed, as after a power cut.
#
# `e2fsck` repairs the file system and the database runs its crash recovery, so only durable data is read.

DATA_DIR = "/var/lib/rubis"
"""The database's directory in the guest; see the image's recipe."""
E2FSCK_OK = (0, 1)
"""The exit codes for "no errors" and "errors corrected". Source: e2fsck(8)."""


@contextmanager
def database_on(disk: Path) -> Iterator[Connection]:
    """Start a database server on a copy of the data on the overlay `disk`, and yield a connection to it."""
    # The database runs under its own account, which cannot enter pytest's temporary directory.
    directory = Path(tempfile.mkdtemp(prefix="spare-disk-"))
    directory.chmod(0o711)
    try:
        data = _copy_out(disk, directory)
        (directory / "run").mkdir(mode=0o711)
        server = database_server(ServiceConfiguration(DatabaseKind.MARIADB, data, directory / "run"))
        server.start()
        try:
            engine = open_engine(server.administrator_url())
            with engine.connect() as connection:
                yield connection
            engine.dispose()
        finally:
            server.stop()
    finally:
        shutil.rmtree(directory)


def _copy_out(disk: Path, directory: Path) -> Path:
    """Copy the database's files into `directory` and return their path."""
    raw = directory / "disk.raw"
    _run("qemu-img", "convert", "-O", "raw", str(disk), str(raw))
    _run("e2fsck", "-f", "-y", str(raw), codes=E2FSCK_OK)
    _run("debugfs", "-R", f"rdump {DATA_DIR} {directory}", str(raw))
    raw.unlink()
    data = directory / Path(DATA_DIR).name
    # The account's user id on the host differs from the one in the guest.
    for path in (data, *data.rglob("*")):
        shutil.chown(path, DATABASE_ACCOUNTS[DatabaseKind.MARIADB])
    return data


def _run(*command: str, codes: tuple[int, ...] = (0,)) -> None:
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode in codes, f"{command} exited with code {done.returncode}:\n{done.stdout}{done.stderr}"
