"""A cell of real processes whose servers lie on command, and the proxies of three orderer organizations."""

import json
import tempfile
from contextlib import contextmanager
from pathlib import Path

from fabric_protos.common import common_pb2

from benchmarks.chaos.byzantine.cell import LyingCell
from benchmarks.fabric.channels import channel_config, genesis_block, seek
from benchmarks.fabric.orderers import CLIENTS, SERVICE, Orderer, orderer_organizations
from benchmarks.fabric.organizations import Organization
from replica_manager.config.byzantine_rules import REQUEST_BYTES_LIMIT
from replica_manager.deploy.machine.cell import config_text
from tests.fabric.ledger import Ledger
from tests.operations.live_cell import UNSUPERVISED, LiveCell


class Network:
    def __init__(self, directory: Path, mode: str, batch_timeout: str) -> None:
        self.directory, self.member = directory, Organization("Org1")
        self.commands = LiveCell(
            directory / "0",
            UNSUPERVISED,
            config_text({"limits": {"request_bytes_max": REQUEST_BYTES_LIMIT}}),
            service_lines=f"command = {json.dumps(SERVICE)}",
            mode=mode,
            byzantine={"clients": ["proxy", *CLIENTS]},
            fault_injection=True,
        )
        self.cell = LyingCell(self.commands.config)
        self.organizations = orderer_organizations()
        self.orderers = [
            Orderer(one, name, directory / name) for one, name in zip(self.organizations, CLIENTS, strict=True)
        ]
        self.genesis = directory / "one.block"
        config = channel_config(self.organizations, [self.member], timeout=batch_timeout)
        self.genesis.write_bytes(genesis_block(config).SerializeToString())

    def start(self) -> None:
        self.ledger = Ledger(common_pb2.Block.FromString(self.genesis.read_bytes()), self.organizations)
        self.cell.up()
        for index in range(3):
            self.restart(index)

    def restart(self, index: int, *options: str) -> None:
        self.orderers[index].kill()
        self.orderers[index].start(self.cell.file, self.genesis, *options)

    def statuses(self, index: int, *envelopes: bytes) -> list[int]:
        return [response.status for response in self.orderers[index].broadcast(envelopes)]

    def follow(self, index: int, until) -> None:
        """Add a proxy's blocks to the ledger until a condition holds."""
        for response in () if until() else self.orderers[index].deliver([seek(self.member.peer, 0, 2**64 - 1)]):
            assert response.HasField("block"), response
            self.ledger.add(response.block)
            if until():
                return


@contextmanager
def network(mode: str = "pbft", batch_timeout: str = "200ms"):
    """Yield a `Network` that is not started yet."""
    with tempfile.TemporaryDirectory(prefix="spare-") as directory:
        one = Network(Path(directory), mode, batch_timeout)
        try:
            yield one
        finally:
            for orderer in one.orderers:
                orderer.kill()
                print(orderer.log.read_text() if orderer.log.exists() else "")
            one.cell.down(purge=True)
