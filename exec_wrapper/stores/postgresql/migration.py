"""The update of a schema change in a large PostgreSQL database: only what a replica cannot derive from its own rows.

    migration  SQL                              replaces all definitions
    derive     NAME  SOURCE  DIGEST  COLUMN...  fills a table from the old table SOURCE; other tables start empty
    delete, rows, sequence                      as in any update; rows have the new columns

A COLUMN is a position in the old row, or `=` and a constant. Without any, the rows stay as they are. DIGEST is the sum
of the SHA-256 digests of the table's new rows. It stops a replica whose own rows are damaged.

The triggers' log cannot tell what a schema change did: `ALTER TABLE ... USING` fires no trigger, and renaming an enum's
label changes the text of rows without writing them. The executing replica therefore only guesses each derivation, from
the catalog. It applies the guess to the old rows, which are in its journal, and compares the result with the new rows.
The difference goes into the update, so a bad guess costs space and nothing else.

Rows and their digests are spooled to disk. Memory use follows the size of the update.
"""

import heapq
import re
import struct
from collections import Counter
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from hashlib import sha256
from itertools import chain, groupby, islice
from typing import NamedTuple

from exec_wrapper.stores.fields import pack_fields, read_fields, unpack_fields
from exec_wrapper.stores.postgresql.catalog import Table
from exec_wrapper.stores.sql_records import Records, Spool, batches
from exec_wrapper.stores.store import StoreError

_VALUE = re.compile(rb'((?:"[^"]*")+|[^,]*),')
_SORTED_ROWS = 100_000
"""How many digests are sorted in memory at once; about 10 MB."""
_CANDIDATES_MAX = 8
"""How many values of a new column are remembered in the search for the most common one."""
_ENTRY = struct.Struct(">I32sIQc")
"""A row's table, digest and size, the position of its batch, and its origin.

The origin is `n` for the new content, and `r` or `d` for the kind of a record in the journal.
"""
_SURPLUS = struct.Struct(">32sq")
"""The digest of a row, and how much more often it occurs among the new rows than among the derived ones."""

Batch = tuple[bytes, bytes, list[bytes]]
"""`rows` or `delete`, a table, and rows."""


class Derivation(NamedTuple):
    """What becomes of the rows of an old table."""

    table: bytes
    columns: list[bytes]
    unusual: Sequence[bytes] = ()
    """COLUMNs that blank out all of a new row but its kept values of `Table.unusual_types`; empty if it has none."""


Plan = dict[bytes, Derivation]
"""By the name of the old table."""


def is_migration(update: bytes) -> bool:
    """Return whether the first record of an update is `migration`."""
    return update.startswith(pack_fields([b"migration"]), 4)


def guess_plan(old: Mapping[str, Table], new: Mapping[str, Table], content: Records) -> Plan:
    """Follow tables and columns through renames. A table that has replaced a dropped one is matched by names."""
    names, surviving = {table.oid: name for name, table in old.items()}, {table.oid for table in new.values()}
    plan = {}
    for name, table in new.items():
        source = names.get(table.oid, name)
        before = old.get(source)
        if before and before.oid == table.oid:
            by_number = {number: column for column, number in before.column_numbers.items()}
            kept = {column: by_number[n] for column, n in table.column_numbers.items() if n in by_number}
        elif before and before.oid not in surviving:
            kept = {column: column for column in table.columns if column in before.columns}
        else:
            continue
        unusual = {column: before.unusual_types[was] for column, was in kept.items() if was in before.unusual_types}
        if not kept or not unusual.items() <= table.unusual_types.items():  # See `Migration._corrections`.
            continue
        plan[source.encode()] = _derivation(name.encode(), before, table, kept, content)
    return plan


def _derivation(name: bytes, old: Table, new: Table, kept: dict[str, str], content: Records) -> Derivation:
    """Describe how a row of `old` becomes one of `new`. `kept` has the former name of each column that stays.

    A column that stays is copied from its old position. An added column is guessed to have its most common value.
    """
    origins = [kept.get(column) for column in new.restored_columns]
    added = [position for position, origin in enumerate(origins) if origin is None]
    constants = _common_values(content, name, added)
    columns = [
        b"%d" % old.columns.index(origin) if origin else b"=" + constants[position]
        for position, origin in enumerate(origins)
    ]
    unusual = {column for column, origin in kept.items() if origin in old.unusual_types}
    mask = [b"%d" % position if column in unusual else b"=" for position, column in enumerate(new.restored_columns)]
    return Derivation(name, [] if origins == old.columns else columns, mask if unusual else [])


class _Comparison(NamedTuple):
    """How the new rows of one table differ from those that are derived from the journal."""

    digest: int
    """The table's DIGEST."""
    surplus: Records
    """A `_SURPLUS` for each row that differs."""
    size: int
    """The bytes of the rows that differ."""
    is_sound: bool
    """False if the journal deletes a row that it lacks, as release 0.2.0 may have done with generated columns."""


class Migration:
    """The difference between the rows that a plan derives from the journal and the new content.

    It depends only on the two states, and not on how the journal is divided into a snapshot and updates.
    """

    def __init__(self, plan: Plan, journal: Records, content: Records, spool: Spool) -> None:
        """Compare the rows. `content` is the new snapshot without its schema.

        A table is derived only if the difference is smaller than its rows.
        """
        self._journal, self._content, self._spool = journal, content, spool
        names = sorted(derivation.table for derivation in plan.values())
        self.sizes: Counter[bytes] = Counter()
        """How many bytes of rows the update needs for each table."""
        for _, name, rows in _batches(content()):
            self.sizes[name] += sum(map(len, rows)) + 4 * len(rows)
        entries = self._sorted(self._entries(plan, {name: index for index, name in enumerate(names)}))
        self._compared: dict[bytes, _Comparison] = {}
        for index, group in groupby(map(_ENTRY.unpack, entries), lambda entry: entry[0]):
            name, comparison = names[index], self._compare(group)
            if comparison.is_sound and comparison.size < self.sizes[name]:
                self._compared[name], self.sizes[name] = comparison, comparison.size
        self._plan = _only_for(plan, self._compared)

    def records(self, schema: bytes, reads_back: Callable[[str, list[bytes]], bool]) -> Iterator[bytes]:
        """Yield the update. Check `sizes` first, because this keeps the rows that differ in memory."""
        yield pack_fields([b"migration", schema])
        corrections = self._corrections(reads_back)
        for source, (name, columns, _) in self._plan.items():
            if name in corrections:
                yield pack_fields([b"derive", name, source, b"%x" % self._compared[name].digest, *columns])
                for kind, rows in corrections[name].items():
                    yield from (pack_fields([kind, name, *batch]) for batch in batches(sorted(rows)))
        yield from (record for record in self._content() if _subject(record)[1] not in corrections)

    def _entries(self, plan: Plan, indexes: Mapping[bytes, int]) -> Iterator[bytes]:
        """Yield an `_ENTRY` for each row in the journal, converted by `plan`, and then for each new row."""
        new = ((b"new", name, rows) for _, name, rows in _batches(self._content(), indexes))
        for at, (kind, name, rows) in enumerate(chain(_derived(self._journal, plan), new)):
            yield from [_ENTRY.pack(indexes[name], sha256(row).digest(), len(row) + 4, at, kind[:1]) for row in rows]

    def _sorted(self, entries: Iterator[bytes]) -> Iterable[bytes]:
        runs = []
        while run := sorted(islice(entries, _SORTED_ROWS)):
            runs.append(self._spool.add(run)())
        return heapq.merge(*runs)

    def _compare(self, entries: Iterable[tuple[int, bytes, int, int, bytes]]) -> _Comparison:
        """Count how often each row of one table is new, inserted and deleted, given the table's sorted entries."""
        total, size, is_sound = 0, 0, True

        def differences() -> Iterator[bytes]:
            nonlocal total, size, is_sound
            for (digest, row_size), group in groupby(entries, lambda entry: entry[1:3]):
                counts = {b"n": 0, b"r": 0, b"d": 0}
                for entry in group:
                    counts[entry[4]] += 1
                    is_sound &= counts[b"d"] <= counts[b"r"]  # A later insertion must not hide a missing row.
                new, old = counts[b"n"], counts[b"r"] - counts[b"d"]
                total += new * int.from_bytes(digest, "big")
                if new != old:
                    size += abs(new - old) * row_size
                    yield _SURPLUS.pack(digest, new - old)

        surplus = self._spool.add(differences())
        return _Comparison(total, surplus, size, is_sound)

    def _corrections(self, reads_back: Callable[[str, list[bytes]], bool]) -> dict[bytes, dict[bytes, list[bytes]]]:
        """Return the rows to delete and to insert, for each table that can be derived.

        Other replicas read the old rows from their databases, which must therefore print them as the journal has them.
        With unusual types, that takes a check: for example, a `regproc` is printed with its function's present name.
        """
        differing = {name: comparison for name, comparison in self._compared.items() if comparison.size}
        surplus = {name: dict(map(_SURPLUS.unpack, comparison.surplus())) for name, comparison in differing.items()}
        found: dict[bytes, dict[bytes, list[bytes]]] = {name: {b"delete": [], b"rows": []} for name in self._compared}
        changed = _only_for(self._plan, surplus)
        for _, name, rows in chain(_derived(self._journal, changed), _batches(self._content(), surplus)):
            for row in rows:
                if count := surplus[name].pop(sha256(row).digest(), 0):
                    found[name][b"rows" if count > 0 else b"delete"] += [row] * abs(count)
        unusual = {table: mask for table, _, mask in self._plan.values() if mask}
        gone = [(b"delete", name, found[name][b"delete"]) for name in unusual]
        for _, name, rows in chain(gone, _batches(self._content(), unusual)):
            if name in found and not reads_back(name.decode(), list(_select(unusual[name], rows))):
                del found[name]
        return found


def migrate(snapshot: Iterable[bytes], update: Sequence[bytes]) -> Iterator[bytes]:
    """Yield the state after a migration, with its rows in no particular order.

    Raises:
        StoreError: at the end, if a derived table does not match its digest.
    """
    yield pack_fields([b"schema", unpack_fields(update[0])[1]])
    (plan,) = _plans(update)
    # A table's digest is the sum of those of its rows. Each row is subtracted from it, so nothing may remain.
    rest = {fields[1]: int(fields[3], 16) for fields in map(unpack_fields, update) if fields[0] == b"derive"}
    gone = Counter((name, row) for kind, name, rows in _batches(update) if kind == b"delete" for row in rows)

    def is_kept(name: bytes, row: bytes) -> bool:
        if not gone.get((name, row)):
            return True
        gone[name, row] -= 1
        return False

    derived = (batch for old in _batches(snapshot, plan) for batch in _converted(old, [plan]))
    for kind, name, rows in chain(derived, _batches(update)):
        if kind == b"rows" and (kept := [row for row in rows if is_kept(name, row)]):
            if name in rest:
                rest[name] -= sum(int.from_bytes(sha256(row).digest(), "big") for row in kept)
            yield pack_fields([kind, name, *kept])
    yield from (record for record in update if _subject(record)[0] == b"sequence")
    for name, remainder in rest.items():
        if remainder:
            raise StoreError(f"table {name.decode()} has other rows than on the replicas that changed the schema")


def _only_for(plan: Plan, tables: Container[bytes]) -> Plan:
    return {source: derivation for source, derivation in plan.items() if derivation.table in tables}


def _plans(records: Iterable[bytes]) -> list[Plan]:
    """Return a plan for each replacement of the definitions. That of a `schema` record keeps nothing."""
    plans: list[Plan] = []
    for record in records:
        kind, name = _subject(record)
        if kind in (b"schema", b"migration"):
            plans.append({})
        elif kind == b"derive":
            source, _, *columns = unpack_fields(record)[2:]
            plans[-1][source] = Derivation(name, columns)
    return plans


def _derived(journal: Records, plan: Plan) -> Iterator[Batch]:
    """Yield the journal's insertions and deletions, each converted by all later migrations and then by `plan`."""
    if not plan:
        return
    later = [*_plans(journal()), plan]
    for record in journal():
        if _subject(record)[0] in (b"schema", b"migration"):
            del later[0]
        for batch in _batches([record]):
            yield from _converted(batch, later)


def _converted(batch: Batch, plans: list[Plan]) -> Iterator[Batch]:
    kind, name, old = batch
    rows: Iterable[bytes] = old
    for plan in plans:
        if name not in plan:
            return
        name, rows = plan[name].table, _select(plan[name].columns, rows)
    yield from ((kind, name, part) for part in batches(rows))


def _select(columns: Sequence[bytes], rows: Iterable[bytes]) -> Iterable[bytes]:
    """Build new rows from old ones, as a list of COLUMNs says."""
    if not columns:
        return rows
    parts = [(None, column[1:]) if column.startswith(b"=") else (int(column), b"") for column in columns]
    return (
        b"(%s)" % b",".join([constant if position is None else values[position] for position, constant in parts])
        for values in map(_values, rows)
    )


def _common_values(content: Records, name: bytes, positions: list[int]) -> dict[int, bytes]:
    """Return the value that most rows have in each of these columns, or any value if none dominates."""
    counts = {position: Counter({b"": 0}) for position in positions}
    for _, _, rows in _batches(content() if positions else (), [name]):
        values = list(map(_values, rows))
        for position, count in counts.items():
            count.update(row[position] for row in values)
            counts[position] = Counter(dict(count.most_common(_CANDIDATES_MAX)))
    return {position: count.most_common(1)[0][0] for position, count in counts.items()}


def _batches(records: Iterable[bytes], tables: Container[bytes] | None = None) -> Iterator[Batch]:
    for record in records:
        kind, name = _subject(record)
        if kind in (b"rows", b"delete") and (tables is None or name in tables):
            yield kind, name, unpack_fields(record)[2:]


def _subject(record: bytes) -> tuple[bytes, bytes]:
    """Return the first two fields."""
    fields = read_fields([record])
    return next(fields), next(fields)


def _values(row: bytes) -> list[bytes]:
    """Split the text of a row. Quotes stay, and NULL is empty."""
    return _VALUE.findall(row[1:-1] + b",")
