"""The parts of a server's shell that make decisions: the mark of an import, and certificates that are shut out."""

from typing import TYPE_CHECKING

from agreement.pbft.membership import client_name_of
from replica_manager.byzantine import domains, link_proof
from replica_manager.byzantine.output import Output
from replica_manager.protocol.identifiers import generation_of
from tests.simulation.cell.rules import require

if TYPE_CHECKING:
    from tests.simulation.byzantine.server import SimulatedServer


class ImportMark:
    """Every founder imports the empty state. A first domain that boots from a clean image without the mark lacks it."""

    def __init__(self, *, is_founder: bool) -> None:
        self._is_founder = self._is_marked = is_founder
        self._ending_token: int | None = None

    def on_start(self) -> None:
        """Forget what the last process was about to do."""
        self._ending_token = None

    def on_output(self, address: str, output: Output) -> None:
        """Check the boots, and plan to remove the mark."""
        if self._is_marked and self._ending_token is None and domains.ends_import(output.writes):
            self._ending_token = output.token
        for boot in output.boots:
            if self._is_founder and boot.is_fresh and generation_of(boot.domain) == 1:
                require(self._is_marked, "an imported state is never replaced by an empty one", address)

    def on_persisted(self, token: int) -> None:
        """Remove the mark once the write that allows it is durable."""
        if self._ending_token is not None and token >= self._ending_token:
            self._is_marked = False


def is_locked_out(server: SimulatedServer, peer: SimulatedServer) -> bool:
    """Return whether `server` closes the link of a peer whose certificate a thief keeps shut out."""
    if peer.id not in server.cell.stolen_certificates:
        return False
    proof = link_proof.LinkProof(
        client_name_of(peer.id), peer.membership.epoch, peer.key, b"valid" if peer.key else b""
    )
    return link_proof.admission(proof, server.membership) is link_proof.Admission.CLOSE
