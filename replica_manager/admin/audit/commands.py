"""Lists the operators' commands in the audit logs, for `spare history`. No I/O."""

import json
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from agreement.identifiers import MemberId
from replica_manager.protocol.control_roles import rule_of
from replica_manager.records.audit.chain import Chain
from replica_manager.records.audit.record import COMMAND_KINDS, COMMAND_REFUSED, AuditRecord


class Command(NamedTuple):
    """One call of a control method, or one refusal."""

    at_us: int
    member: str
    """The member that received it, such as `s0` or `w0`."""
    by: str
    """The operator, the member or the Unix user; empty if the caller had no valid certificate."""
    role: str
    address: str
    via: str
    """The caller's own note."""
    method: str
    """Empty if the connection was refused before any call."""
    parameters: Mapping[str, Any]
    refusal: str
    """Why the caller was refused; empty if the call was admitted."""
    omitted: int
    """How many calls like this one were not recorded since the previous record."""

    @property
    def is_routine(self) -> bool:
        """Whether this is an admitted read that reveals none of the service's data."""
        return not self.refusal and rule_of(self.method).audit == "remote"

    @property
    def caller(self) -> str:
        """Who called, such as `alice (admin) via dashboard`."""
        name = f"{self.by} ({self.role})" if self.by else f"unknown at {self.address}"
        return f"{name} via {self.via}" if self.via else name

    @property
    def summary(self) -> str:
        """What was called or refused, such as `retire domain=s0.g1`."""
        values = {name: one if isinstance(one, str) else json.dumps(one) for name, one in self.parameters.items()}
        words = " ".join((self.method or "connection", *(f"{name}={one}" for name, one in values.items())))
        outcome = f"{words} refused: {self.refusal}" if self.refusal else words
        return f"{outcome} ({self.omitted} more since the last record)" if self.omitted else outcome


def commands_of(servers: Mapping[int, Chain], witnesses: Mapping[int, Chain]) -> Sequence[Command]:
    """Return the commands in the logs of servers and witnesses, oldest first."""
    chains = {MemberId.server(number): chain for number, chain in servers.items()}
    chains |= {MemberId.witness(number): chain for number, chain in witnesses.items()}
    found = [
        _command(member, record)
        for member, chain in chains.items()
        for record in chain.records
        if record.kind in COMMAND_KINDS
    ]
    return sorted(found, key=lambda one: one.at_us)


def _command(member: MemberId, record: AuditRecord) -> Command:
    """Convert a record. The file is untrusted, so no type is assumed."""
    by, role, address, via, method = (str(record.data.get(key, "")) for key in ("by", "role", "from", "via", "method"))
    parameters = found if isinstance(found := record.data.get("parameters"), dict) else {}
    refusal = str(record.data.get("reason") or "unknown") if record.kind == COMMAND_REFUSED else ""
    omitted = record.number_in("omitted")
    return Command(record.at_us, str(member), by, role, address, via, method, parameters, refusal, omitted)
