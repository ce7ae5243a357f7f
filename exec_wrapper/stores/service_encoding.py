"""Encodes the updates and the snapshot of all stores of a service as one. Stores are sorted by name.

update = (name, the store's update)*         as fields; unchanged stores are left out
state  = ("S" name, ("R" record)*)*, "E"     as fields, cut into parts

A store with the attribute `is_optional` is left out of the state while it is empty. A service can therefore gain such a
store by an ordinary upgrade: until the store is used, the old and the new image have equal states.
"""

from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from itertools import chain, groupby, islice

from exec_wrapper.stores.fields import pack_fields, unpack_fields
from exec_wrapper.stores.store import Store, StoreError

STATE_FORMAT = 1
_STORE, _RECORD, _END = b"S", b"R", b"E"


def join_updates(updates: Mapping[str, bytes]) -> bytes:
    """Combine the updates of the stores, keyed by name, into one update."""
    return pack_fields(field for name in sorted(updates) if updates[name] for field in (name.encode(), updates[name]))


def with_digest(update: bytes, digest: bytes, names: Sequence[str]) -> bytes:
    """Add a digest that has no effect on the stores, but makes updates differ if it differs.

    It is an entry that the next entry overrides, so that the images of all releases can apply the update. An empty
    update gets an empty entry for the first of the stores `names`.
    """
    name, *rest = unpack_fields(update) or [names[0].encode(), b""]
    return pack_fields([name, digest, name, *rest])


def split_update(update: bytes, names: Sequence[str]) -> dict[str, bytes]:
    """Reverse `join_updates` for a service with the stores `names`."""
    fields = unpack_fields(update)
    if len(fields) % 2:
        raise StoreError("an update is truncated")
    updates = {fields[index].decode(errors="replace"): fields[index + 1] for index in range(0, len(fields), 2)}
    for name in updates:
        if name not in names:
            raise StoreError(f"an update changes the store {name[:80]!r}, but this service has {list(names)}")
    return updates


def optional_names(stores: Mapping[str, Store]) -> frozenset[str]:
    """Return the names of the stores that a state leaves out while they are empty."""
    return frozenset(name for name, store in stores.items() if getattr(store, "is_optional", False))


def state_fields(stores: Mapping[str, Store]) -> Iterator[bytes]:
    """Read the live stores and yield the fields of their state."""
    optional = optional_names(stores)
    for name in sorted(stores):
        records = iter(stores[name].snapshot_records())
        first = list(islice(records, 1))
        if first or name not in optional:
            yield _STORE + name.encode()
            yield from (_RECORD + record for record in chain(first, records))
    yield _END


def store_named_by(field: bytes) -> str:
    """Return the store whose records follow this field of a state; empty if the field names none."""
    return field[1:].decode() if field.startswith(_STORE) else ""


def is_record(field: bytes) -> bool:
    """Return whether a field of a state is a store's record."""
    return field.startswith(_RECORD)


def split_state(
    fields: Iterable[bytes], names: Sequence[str], optional: Container[str] = ()
) -> Iterator[tuple[str, Iterator[bytes]]]:
    """Yield each store's name and records. Consume a store's records before advancing to the next store.

    An `optional` store that the state lacks has no records.

    Raises:
        StoreError: the fields are not a complete state of the stores `names`.
    """
    for name, group in groupby(_label(fields, names, optional), key=lambda labelled: labelled[0]):
        yield name, (field[1:] for _, field in group if field.startswith(_RECORD))


def checked_fields(fields: Iterable[bytes], names: Sequence[str], optional: Container[str] = ()) -> Iterator[bytes]:
    """Yield the fields unchanged, and validate them as `split_state` does."""
    yield from (field for _, field in _label(fields, names, optional) if field)
    yield _END


def _label(fields: Iterable[bytes], names: Sequence[str], optional: Container[str]) -> Iterator[tuple[str, bytes]]:
    """Yield each field with the name of its store, and an empty field for each optional store that is left out."""
    expected, current = sorted(names), None
    remaining = iter(fields)
    for field in remaining:
        if field == _END or field.startswith(_STORE):
            current = None if field == _END else field[1:].decode(errors="replace")
            while expected and expected[0] != current and expected[0] in optional:
                yield expected.pop(0), b""
            if current is None:
                if expected:
                    raise StoreError(f"the state lacks the store {expected[0]!r}")
                if next(remaining, None) is not None:
                    raise StoreError("the state continues after its end")
                return
            if not expected or expected.pop(0) != current:
                raise StoreError(f"the state has a store {current[:80]!r}, but this service has {sorted(names)}")
        elif current is None or not field.startswith(_RECORD):
            raise StoreError("the state was not written by the generic adapter")
        yield current, field
    raise StoreError("the state is truncated")
