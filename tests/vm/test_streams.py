"""The checker of streams, with a small crowd."""

import asyncio
from pathlib import Path

import pytest

from images.catalog import Catalog
from tests.streams.cell import chat_cell
from tests.streams.checker import Campaign

pytestmark = [pytest.mark.vm, pytest.mark.long]


def test_no_client_gets_a_wrong_message_or_misses_one(directory: Path, catalog: Catalog) -> None:
    with chat_cell(directory, catalog, "subprocess") as cell:
        assert asyncio.run(Campaign(cell, seed=0).run(40)) == []
