"""Makes `fabric.tar.xz`: a stopped ordering service with its proxies' files, all keys and a state file.

Its chain has signed blocks, a change of the configuration, and an envelope in the open block.
"""

import json
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives.serialization import load_pem_private_key
from fabric_protos.common import common_pb2

from benchmarks.fabric.channels import CHANNEL, batch_size, channel_config, genesis_block, seek
from benchmarks.fabric.orderers import CLIENTS, SERVICE, Orderer, orderer_organizations
from benchmarks.fabric.organizations import Member, Organization
from tests.fabric.ledger import Ledger, difference, edited, setting, signed_update
from tests.operations.live_cell import LiveCell
from tests.upgrade.stored_files import configure
from tests.upgrade.stored_services import store_cell


def make_fabric(directory: Path) -> None:
    """Write the archive."""
    store_cell(directory / "fabric.tar.xz", _fill)


def organizations_of(facts: dict) -> list[Organization]:
    """Return the organization with peers, and then those with orderers."""
    found = [Organization("Org1"), *orderer_organizations()]
    for one in found:
        for role, (certificate, key) in facts["members"][one.name].items():
            loaded = x509.load_pem_x509_certificate(certificate.encode()), load_pem_private_key(key.encode(), None)
            setattr(one, role, Member(one.name, *loaded))
    return found


@contextmanager
def proxies_of(cell: LiveCell, organizations: list[Organization]) -> Iterator[list[Orderer]]:
    proxies = [Orderer(one, name, cell.directory / name) for one, name in zip(organizations, CLIENTS, strict=True)]
    try:
        for proxy in proxies:
            proxy.start(cell.file, cell.directory / "one.block")
        cell.wait("the channel", lambda: all("serving, with" in proxy.log.read_text() for proxy in proxies))
        yield proxies
    finally:
        for proxy in proxies:
            proxy.kill()


def read_chain(cell: LiveCell, proxy: Orderer, organizations: list[Organization], last: int) -> Ledger:
    """Wait for the blocks up to `last`, and check them as a peer does."""
    member, *orderers = organizations
    ledger = Ledger(common_pb2.Block.FromString((cell.directory / "one.block").read_bytes()), orderers)
    for response in list(proxy.deliver([seek(member.peer, 0, last)]))[:-1]:
        ledger.add(response.block)
    assert len(ledger.blocks) == last + 1
    return ledger


def _fill(cell: LiveCell) -> dict:
    lines, clients = f"command = {json.dumps(SERVICE)}", {"clients": ["proxy", *CLIENTS]}
    configure(cell, LiveCell(cell.directory, service_lines=lines, mode="pbft", byzantine=clients).file.read_text())
    member, *orderers = organizations = [Organization("Org1"), *orderer_organizations()]
    config = channel_config(orderers, [member], batch_size(3), "24h")
    (cell.directory / "one.block").write_bytes(genesis_block(config).SerializeToString())
    envelopes = [member.client.envelope(CHANNEL, b"%d" % number) for number in range(9)]
    smaller = edited(config, setting("Orderer/values:BatchSize", batch_size(2)))
    update = signed_update(difference(config, smaller), *(one.admin for one in orderers), sender=member.admin)
    cell.ok("cell", "up")
    with proxies_of(cell, orderers) as proxies:
        assert [one.status for one in proxies[0].broadcast([*envelopes[:6], update, *envelopes[6:]])] == [200] * 10
        blocks = read_chain(cell, proxies[1], organizations, 4).blocks
    cell.ok("state", "export", str(cell.directory / "backup.state"))
    return {
        "blocks": [block.SerializeToString().hex() for block in blocks],
        "envelopes": [envelope.hex() for envelope in envelopes],
        "members": {one.name: _members_of(one) for one in organizations},
    }


def _members_of(organization: Organization) -> dict[str, list[str]]:
    members = {role: one for role, one in vars(organization).items() if isinstance(one, Member)}
    return {role: [one.pem.decode(), one.key_pem.decode()] for role, one in members.items()}
