"""A release's chain continues; `stored_fabric` describes it."""

import pytest

from tests.needs import need
from tests.upgrade.recordings import versions_with
from tests.upgrade.stored_services import restore_service

pytestmark = [pytest.mark.long, pytest.mark.timeout(1200)]


@pytest.mark.parametrize("source", ["disks", "backup"])
@pytest.mark.parametrize("version", versions_with("fabric.tar.xz"))
def test_the_blocks_are_unchanged_and_the_open_one_is_completed(make_cell, version, source) -> None:
    need("module:grpc", "module:fabric_protos")
    from benchmarks.fabric.channels import CHANNEL
    from tests.upgrade.stored_fabric import organizations_of, proxies_of, read_chain

    cell = make_cell()
    facts = restore_service(cell, version, "fabric")
    member, *orderers = organizations = organizations_of(facts)
    if source == "disks":
        cell.ok("cell", "up")
    else:
        cell.ok("restore", str(cell.directory / "backup.state"), "--fresh", "--yes")
    with proxies_of(cell, orderers) as proxies:
        envelope = member.client.envelope(CHANNEL, b"after the upgrade")
        assert [one.status for one in proxies[2].broadcast([envelope])] == [200]
        ledger = read_chain(cell, proxies[0], organizations, len(facts["blocks"]))
    assert [block.SerializeToString().hex() for block in ledger.blocks[:-1]] == facts["blocks"]
    assert ledger.envelopes == [*map(bytes.fromhex, facts["envelopes"]), envelope]
