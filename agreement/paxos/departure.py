"""Undoes a server's departure, for the case that all servers that continued without it are lost.

This deliberately forks the history: everything that was ordered after the departure is dropped. No member that has
stored the other history may ever take part again with that storage.
"""

from agreement.changes import ServerJoined, ServerLeft, decode_stored_batch
from agreement.paxos.records import StoredState, delete_from
from agreement.storage import Write


def undo_departure(stored: StoredState) -> list[Write]:
    """Return the writes that truncate a server's log just before its own `ServerLeft`, if the log has one.

    It does not matter whether the `ServerLeft` was decided or only voted for.
    """
    if stored.identity is None:
        return []
    own, incarnation = stored.identity.member.number, stored.identity.incarnation
    departure: tuple[int, int] | None = None
    for number, configuration in sorted(stored.configurations.items()):
        if stored.base is not None and number < stored.base.configuration.number:
            continue  # discarded, but not deleted yet
        for slot, record in sorted(configuration.slots.items()):
            change = decode_stored_batch(record.batch).change
            if isinstance(change, ServerJoined) and (change.server, change.incarnation) == (own, incarnation):
                departure = None  # an earlier incarnation departed, not this one
            elif isinstance(change, ServerLeft) and change.server == own and departure is None:
                departure = (number, slot)
            if slot == configuration.end:
                break  # votes above the end of a configuration are ignored
    return [] if departure is None else delete_from(*departure)
