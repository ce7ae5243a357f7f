"""Encodes the updates and the snapshot of all stores of a service as one. Stores are sorted by name.

update = (name, the store's update)*         as fields; unchanged stores are left out
state  = ("S" name, ("R" record)*)*, "E"     as fields, cut into parts
"""

from itertools import groupby
from typing import Dict, Iterable, Iterator, Mapping, Sequence, Tuple

from exec_wrapper.adapters.stores.fields import pack_fields, unpack_fields
from exec_wrapper.adapters.stores.store import Store, StoreError

STATE_FORMAT = 1
_STORE, _RECORD, _END = b"S", b"R", b"E"


def join_updates(updates: Mapping[str, bytes]) -> bytes:
    """Combine the updates of the stores, keyed by name, into one update."""
    return pack_fields(field for name in sorted(updates) if updates[name] for field in (name.encode(), updates[name]))


def split_update(update: bytes, names: Sequence[str]) -> Dict[str, bytes]:
    """Reverse `join_updates` for a service with the stores `names`."""
    fields = unpack_fields(update)
    if len(fields) % 2:
        raise StoreError("an update is truncated")
    updates = {fields[index].decode(errors="replace"): fields[index + 1] for index in range(0, len(fields), 2)}
    for name in updates:
        if name not in names:
            raise StoreError("an update changes the store %r, but this service has %s" % (name[:80], list(names)))
    return updates


def state_fields(stores: Mapping[str, Store]) -> Iterator[bytes]:
    """Read the live stores and yield the fields of their state."""
    for name in sorted(stores):
        yield _STORE + name.encode()
        for record in stores[name].snapshot_records():
            yield _RECORD + record
    yield _END


def split_state(fields: Iterable[bytes], names: Sequence[str]) -> Iterator[Tuple[str, Iterator[bytes]]]:
    """Yield each store's name and records. Consume a store's records before advancing to the next store.

    Raises:
        StoreError: the fields are not a complete state of the stores `names`.
    """
    for name, group in groupby(_label(fields, sorted(names)), key=lambda labelled: labelled[0]):
        yield name, (field[1:] for _, field in group if field.startswith(_RECORD))


def checked_fields(fields: Iterable[bytes], names: Sequence[str]) -> Iterator[bytes]:
    """Yield the fields unchanged, and validate them as `split_state` does."""
    for _, field in _label(fields, sorted(names)):
        yield field
    yield _END


def _label(fields: Iterable[bytes], names: Sequence[str]) -> Iterator[Tuple[str, bytes]]:
    index = -1
    remaining = iter(fields)
    for field in remaining:
        if field == _END:
            if index + 1 < len(names):
                raise StoreError("the state lacks the store %r" % names[index + 1])
            if next(remaining, None) is not None:
                raise StoreError("the state continues after its end")
            return
        if field.startswith(_STORE):
            index += 1
            name = field[1:].decode(errors="replace")
            if index >= len(names) or name != names[index]:
                raise StoreError("the state has a store %r, but this service has %s" % (name[:80], list(names)))
        elif index < 0 or not field.startswith(_RECORD):
            raise StoreError("the state was not written by the generic adapter")
        yield names[index], field
    raise StoreError("the state is truncated")
