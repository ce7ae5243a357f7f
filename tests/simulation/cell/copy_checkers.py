"""The rules of the service's state: a needed copy is never deleted, and no acknowledged write is lost."""

from collections.abc import Iterable
from typing import TYPE_CHECKING

from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.roles import Role
from tests.simulation.cell.checkers import Model
from tests.simulation.cell.history import History
from tests.simulation.cell.rules import require

if TYPE_CHECKING:
    from tests.simulation.cell.server import SimulatedServer


def check_copies_remain(server: SimulatedServer, deleted: DomainId) -> None:
    """After the disk of a domain that has served is deleted, the state is still on some other disk.

    Looks at the disks themselves, on all servers, and at nothing that a manager believes.
    """
    served = {data["domain"] for _, kind, data in server.history.core_events if _gets_a_role(kind, data)}
    first = {domain for peer in server.peers for domain in peer.hosted.disks if domain not in server.history.fresh}
    others = [domain for peer in server.peers for domain in peer.hosted.disks if domain in served | first]
    has_served = deleted in served or deleted not in server.history.fresh
    require(bool(others) or not has_served, "the last copy is never deleted", deleted)


def _gets_a_role(kind: str, data: dict[str, object]) -> bool:
    return kind == "role_changed" and data["role"] in (Role.ACTIVE.value, Role.PASSIVE.value)


def check_acknowledged(servers: Iterable[SimulatedServer], history: History, model: Model) -> None:
    """Every write that a client was told of is in the state of a correct domain that serves."""
    answered = [(one.client, one.number) for one in history.operations if one.replied_us >= 0 and not one.unordered]
    require(model.skipped_requests.isdisjoint(answered), "acknowledged writes are there", "one was skipped")
    numbers = {model.replies[identity][0] for identity in answered}
    newest = max((sequence for sequence, _, _ in model.writes if sequence in numbers), default=0)
    holders = [
        name
        for server in servers
        for name, domain in server.domains.items()
        if name not in history.faulty and domain.cursor > newest and domain.rows == model.rows_before(domain.cursor)
    ]
    require(bool(holders), "acknowledged writes are there", f"no domain has write {newest}")
