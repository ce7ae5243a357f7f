"""Requests a checkpoint and collects the state digests of all domains."""

from collections.abc import Mapping
from dataclasses import dataclass, field

from replica_manager.admin.cell_view import connect_to_servers, look_at_servers
from replica_manager.config.schema import Config
from replica_manager.protocol.control_errors import ControlUnavailable, RequestRefused


@dataclass(frozen=True, slots=True)
class Checkpoint:
    """The state digests of all domains at one log position."""

    point: int
    """The snapshot position: the checkpoint entry's sequence number. The states include all earlier entries."""
    digests: Mapping[str, str]
    """The hexadecimal state digest, by domain id."""
    missing: Mapping[int, str] = field(default_factory=dict)
    """The servers that have sent fewer digests than they should have domains, each with the reason."""
    lost: Mapping[str, str] = field(default_factory=dict)
    """The domains that ran at the start, but have failed or have sent no digest, each with the reason."""

    @property
    def is_equal(self) -> bool:
        """Whether there is at least one digest and all digests are equal."""
        return len(set(self.digests.values())) == 1


def take_checkpoint(config: Config, timeout_s: float) -> Checkpoint:
    """Make every domain take a snapshot at the same agreed position, and return the digests.

    Raises:
        ControlTimeout: a domain did not send its snapshot in time.
        ControlUnavailable: no server responds.
        RequestRefused: the cell cannot take a checkpoint now, for example because it is still starting.
    """
    if config.cell.is_byzantine:
        return _count_offers(config, timeout_s)
    refusal: Exception | None = None
    for _, client in connect_to_servers(config, timeout_s):
        try:
            answer = client.call("checkpoint")
            return Checkpoint(
                int(answer["point"]), answer["digests"], dict(answer.get("missing", ())), answer.get("lost", {})
            )
        except RequestRefused as error:
            refusal = error
    raise refusal or ControlUnavailable(f"no server of cell {config.cell.name} responds")


def _count_offers(config: Config, timeout_s: float) -> Checkpoint:
    from replica_manager.admin.byzantine.snapshots import Snapshot

    # A server speaks only for its own domains.
    before = {
        server: {row["domain"]: row["role"] for row in answer["domains"] if row["domain"].startswith(f"s{server}.")}
        for server, answer in look_at_servers(config).answers.items()
    }
    snapshot = Snapshot.compared(config, timeout_s)
    digests = {one.domain: one.digest for one in snapshot.offers.values()}
    missing = {server: str(error) for server, error in snapshot.errors.items()}
    lost: dict[str, str] = {}
    for server, roles in before.items():
        offer = snapshot.offers.get(server)
        # A domain that was already starting is a planned replacement.
        if offer is None or offer.domain not in roles:
            reason = f"it was replaced by {offer.domain}" if offer else missing.get(server)
            lost |= {domain: reason for domain, role in roles.items() if reason and role != "starting"}
    return Checkpoint(snapshot.point, digests, missing, lost)
