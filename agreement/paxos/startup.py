"""The three ways to start a member: bootstrap, recovery from its persistent state, or without state.

A member that answers under its old identity from incomplete state revokes promises and votes. That forks the log:

1. s0 and s1 decide X for a slot.
2. s1 loses its disk and restarts within a second.
3. While s0 is partitioned, the empty s1 and a witness decide Y for the same slot.

An acceptor is therefore identified by `(id, incarnation)`, and a member that has lost its state takes a new
incarnation. That incarnation cannot vote until a configuration change adds it, and then only in the new log.

Source: Lamport, "Paxos Made Simple" (2001), section 2.4.
"""

from collections.abc import Iterable
from enum import Enum

from agreement.errors import AmnesiaError
from agreement.identifiers import Identity
from agreement.output import Outbox
from agreement.paxos.configuration import Configuration
from agreement.paxos.records import StoredState, delete_everything, put_identity, read_storage


class Start(Enum):
    """How a member starts. Only the caller can know which case applies."""

    BOOTSTRAP = "born"
    """The cell is new, and the storage is empty because it has never been used."""
    RECOVERED = "recovered"
    """The storage is complete: this identity wrote it with `durability = "sync"`, and nothing is missing."""
    WITHOUT_STATE = "amnesiac"
    """The storage is lost or cannot be trusted. The member must use an incarnation that it has never used before."""


def check_memory(
    identity: Identity, cell: Configuration, storage_content: Iterable[tuple[bytes, bytes]], start: Start
) -> StoredState:
    """Check that the storage matches `identity` and `start`, and return the persistent state to start from.

    Raises:
        AmnesiaError: it does not match.
    """
    if start is Start.WITHOUT_STATE:
        if identity.incarnation <= cell.latest_incarnation(identity.member):
            raise AmnesiaError(
                f"{identity} starts without persistent state and needs an incarnation that it has never used"
            )
        return StoredState()
    stored = read_storage(storage_content)
    if start is Start.RECOVERED and stored.identity != identity:
        raise AmnesiaError(f"{identity} cannot recover: the storage belongs to {stored.identity or 'no member'}")
    if start is Start.BOOTSTRAP and stored != StoredState():
        raise AmnesiaError(f"{identity} cannot bootstrap: its storage is not empty and belongs to {stored.identity}")
    if start is Start.BOOTSTRAP and identity.incarnation != cell.latest_incarnation(identity.member):
        raise AmnesiaError(
            f"{identity} cannot bootstrap: the first configuration lists another incarnation of this member"
        )
    return stored


def begin_process_run(outbox: Outbox, identity: Identity, stored: StoredState, start: Start) -> int:
    """Write the identity record for this process run. Return the number of restarts with this storage intact."""
    if start is Start.WITHOUT_STATE:
        outbox.write(delete_everything())
    restart_count = stored.life + 1 if start is Start.RECOVERED else 0
    outbox.write(put_identity(identity, restart_count))
    return restart_count
