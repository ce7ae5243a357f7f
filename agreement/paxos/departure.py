"""The way back for a server that has left, when all servers that went on without it are lost.

This forks the history on purpose: whatever was ordered after the departure is dropped.  No member that remembers the
other history may take part again with its storage.
"""

from agreement.changes import ServerJoined, ServerLeft, decode_stored_batch
from agreement.paxos.records import StoredState, delete_from
from agreement.storage import Write


def undo_departure(stored: StoredState) -> list[Write]:
    """The writes that end a log just before its owner's departure, decided or voted for; none if there is none."""
    if stored.identity is None:
        return []
    own, incarnation = stored.identity.member.number, stored.identity.incarnation
    departure: tuple[int, int] | None = None
    for number, configuration in sorted(stored.configurations.items()):
        if stored.base is not None and number < stored.base.configuration.number:
            continue  # discarded, and not deleted yet
        for slot, record in sorted(configuration.slots.items()):
            change = decode_stored_batch(record.batch).change
            if isinstance(change, ServerJoined) and (change.server, change.incarnation) == (own, incarnation):
                departure = None  # that was of a former incarnation
            elif isinstance(change, ServerLeft) and change.server == own and departure is None:
                departure = (number, slot)
            if slot == configuration.end:
                break  # votes above the end of a configuration are void
    return [] if departure is None else delete_from(*departure)
