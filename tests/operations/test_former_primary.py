"""A primary that returns after its standby was promoted."""

import shutil

import pytest

from tests.operations.test_standby_commands import MakeCell, two_cells

pytestmark = [pytest.mark.slow, pytest.mark.long]


def test_a_server_that_returns_with_a_new_disk_refuses_clients_too(make_cell: MakeCell) -> None:
    a, b = two_cells(make_cell, "spare")
    a.ok("standby", "create", str(b.directory))
    a.down()
    a.ok("standby", "promote", str(b.directory), "--yes", "--accept-loss")
    shutil.rmtree(a.paths.state("server", 1))
    a.up()
    a.ok("standby", "follow", str(b.directory))
    assert [one["state"] for one in a.statuses()] == ["not_serving"] * 2
