"""Certificates of a cell that runs for months."""

import asyncio
import datetime
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from agreement.identifiers import MemberId
from replica_manager.admin.pki import keys
from replica_manager.deploy.machine.directories import claim
from replica_manager.deploy.machine.supervisor.supervisor import keep_renewed
from replica_manager.deploy.machine.up import issue_keys
from tests.replica_manager.deploy.machine.fake_members import Cell


def first_events(cell: Cell) -> list[tuple[str, Mapping[str, Any]]]:
    """Return what the first look reports."""
    events: list[tuple[str, Mapping[str, Any]]] = []
    claim(cell.config)

    async def scenario() -> None:
        renewing = asyncio.create_task(keep_renewed(cell.config, lambda *event: events.append(event)))
        async with asyncio.timeout(60):
            while not events:
                await asyncio.sleep(0.01)
        renewing.cancel()

    asyncio.run(scenario())
    return events


def test_only_certificates_that_are_due_are_renewed(tmp_path: Path) -> None:
    cell = Cell(tmp_path)
    issue_keys(cell.config, cell.paths.keys)
    then = datetime.datetime.now(datetime.UTC) - datetime.timedelta(days=70)
    keys.issue(cell.paths.keys, cell.config.cell.name, MemberId.server(1), now=then, always=True)
    assert first_events(cell) == [("certificates_renewed", {"members": "server-1"})]
    assert issue_keys(cell.config, cell.paths.keys) == []


def test_a_missing_authority_key_is_reported(tmp_path: Path) -> None:
    """An operator who keeps the key elsewhere has to renew by hand."""
    cell = Cell(tmp_path)
    issue_keys(cell.config, cell.paths.keys)
    (cell.paths.keys / "authority.key").unlink()
    ((kind, data),) = first_events(cell)
    assert kind == "renewal_failed"
    assert "authority.key" in data["reason"]
