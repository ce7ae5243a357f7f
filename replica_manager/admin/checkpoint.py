"""Requests a checkpoint and collects the state digests of all domains."""

from collections.abc import Mapping
from dataclasses import dataclass, field

from replica_manager.admin.cell_view import connect_to_servers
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
    """With `pbft` and `rebft`: why each of the other servers has sent no digest."""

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
            return Checkpoint(int(answer["point"]), answer["digests"])
        except RequestRefused as error:
            refusal = error
    raise refusal or ControlUnavailable(f"no server of cell {config.cell.name} responds")


def _count_offers(config: Config, timeout_s: float) -> Checkpoint:
    from replica_manager.admin.byzantine.snapshots import Snapshot

    snapshot = Snapshot.compared(config, timeout_s)
    digests = {one.domain: one.digest for one in snapshot.offers.values()}
    return Checkpoint(snapshot.point, digests, {server: str(error) for server, error in snapshot.errors.items()})
