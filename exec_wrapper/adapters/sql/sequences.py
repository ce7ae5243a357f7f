"""Reserves the sequence values of a transaction that gives way, and lets its replay draw them again.

See docs/internals/rules/postgresql.md, T5.
"""

from typing import TYPE_CHECKING, Dict, List, Sequence

from exec_wrapper.adapters.sql.definitions import FIRST_OID
from exec_wrapper.protocol.sql.requests import Drawn, Reservation
from exec_wrapper.protocol.sql.wire import CONFLICT

if TYPE_CHECKING:
    from exec_wrapper.adapters.sql.postgresql_store import SqlStore

_IS_CACHED = "SELECT seqcache > 1 FROM pg_sequence WHERE seqrelid = %s AND %s BETWEEN seqmin AND seqmax"


def of_clients(store: "SqlStore") -> Dict[int, str]:
    """Return the names of the clients' sequences, by their OIDs."""
    with store.own_session() as session:
        return {one.oid: name for name, one in session.catalog.sequences.items() if one.oid >= FIRST_OID}


def reserve(store: "SqlStore", has_set_values: bool) -> List[Drawn]:
    """After a rollback, keep what it has done to sequences. Its object ids become free, so that a replay gets them."""
    names, before = of_clients(store), store.captured_sequences
    with store.own_session() as session:
        after = session.sequences()
        drawn = [(oid, before[name], after[name]) for oid, name in sorted(names.items())]
        # A `setval` that has changed nothing would take its sequence back in a replay.
        drawn = [one for one in drawn if has_set_values or one[1] != one[2]]
        store.revert_counters()
        for oid, _, value in drawn:
            session.set_sequence(names[oid], value)
    return drawn


def prepare_step(store: "SqlStore", reservations: Sequence[Reservation], offset: int) -> None:
    """Set the sequences for the step that starts at `offset`. Raises `SqlError` if a value could be drawn twice."""
    for start, end, drawn in reservations:
        if offset in (start, end):
            _switch(store, drawn, offset == start, offset == 0)


def _switch(store: "SqlStore", drawn: List[Drawn], is_start: bool, is_first_step: bool) -> None:
    names = of_clients(store)
    with store.own_session() as session:
        current = {} if is_first_step or store.schema.has_changed_catalog else session.sequences()
        for oid, before, after in drawn:
            if not (found := session.query(_IS_CACHED, [oid, before.partition(",")[0]])):
                raise CONFLICT()
            name, captured = names[oid], store.captured_sequences[names[oid]]
            # The transaction's connection may have values in its cache, or a lock for which the store would wait.
            if not is_first_step and (found[0][0] or store.schema.has_changed_catalog):
                if is_start or captured != after:
                    raise CONFLICT()
            # On other rows, an earlier step may have drawn more than it did at first. Setting back would forget that.
            elif is_first_step or current[name] == (captured if is_start else after):
                session.set_sequence(name, before if is_start else captured)
            else:
                raise CONFLICT()
