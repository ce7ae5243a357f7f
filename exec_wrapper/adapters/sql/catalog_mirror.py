"""Keeps a copy of the definitions up to date by reading only the catalog rows that have changed.

The shim reports the *places* (`ctid`) whose rows differ from its previous look, whoever has changed them; see
preload/catalogs.c. It remembers that look in the server's process, so a mirror belongs to one connection.
"""

import hashlib
from collections import Counter
from collections.abc import Iterable
from typing import NamedTuple

from exec_wrapper.adapters.sql.definitions import (
    REQUIRED,
    Catalogs,
    Definitions,
    Entry,
    Rows,
    created,
    may_be_requirement,
)
from exec_wrapper.stores.store import StoreError

FINGERPRINT_PREFIX = "sum:"
_TERM_BYTES = 256
"""The size of the hashes whose sum is the fingerprint. With shorter ones, equal sums could be constructed."""


class Difference(NamedTuple):
    """What only the earlier definitions have, and what only the later ones have."""

    old: Definitions
    new: Definitions

    @property
    def is_empty(self) -> bool:
        """Whether the definitions are equal."""
        return self.old == self.new

    @property
    def rows(self) -> list[tuple[str, str]]:
        """Those that were removed or added."""
        return [*self.old.rows, *self.new.rows]


NO_DIFFERENCE = Difference(Definitions(Counter(), {}), Definitions(Counter(), {}))


class CatalogMirror:
    """The definitions as of the latest `refresh`. It starts empty."""

    def __init__(self, catalogs: Catalogs) -> None:
        self._catalogs = catalogs
        self._entries: dict[str, dict[str, Entry]] = {}
        """By catalog and place."""
        self._places: dict[tuple[str, str], list[str]] = {}
        self._rows: Rows = Counter()
        self._details: Counter[str] = Counter()
        """These two count what was added since `take`. What was removed counts as negative."""
        self._is_incomplete = False
        self._sum = 0

    @property
    def fingerprint(self) -> str:
        """A text that changes with the rows and the files of tables and sequences, as of the latest `take`."""
        return FINGERPRINT_PREFIX + hashlib.sha256(b"%x" % self._sum).hexdigest()

    def refresh(self) -> None:
        """Catch up with the database."""
        if self._is_incomplete:  # The shim reports each change only once.
            raise StoreError("an earlier read of the system catalogs has failed")
        self._is_incomplete, is_first = True, not self._entries
        changed = self._catalogs.changed_places()
        for name in self._catalogs.columns if is_first else changed:
            self._replace(name, changed.get(name, []), self._catalogs.read_places(name, changed.get(name)))
        if is_first or any(map(may_be_requirement, self._rows)):
            self._replace(REQUIRED, list(self._entries.get(REQUIRED, ())), self._catalogs.read_requirements())
        self._is_incomplete = False

    def pending_rows(self) -> list[tuple[str, str]]:
        """Return the rows that were removed or added since `take`."""
        return [row for row, count in self._rows.items() if count]

    def pending_additions(self) -> Rows:
        """Return the rows that were added since `take`, or none if any row was also removed or rewritten."""
        return +self._rows if all(count > 0 for count in self._rows.values()) else Counter()

    def pending_relations(self) -> set[int]:
        """Return the relations that were created since `take`."""
        return created(-self._rows, +self._rows)

    def take(self) -> Difference:
        """Return the net change since the previous call."""
        rows, details, self._rows, self._details = self._rows, self._details, Counter(), Counter()
        old, new = _definitions(-rows, -details), _definitions(+rows, +details)
        self._sum += _sum_of_hashes(new) - _sum_of_hashes(old)
        return Difference(old, new)

    def whole(self) -> Definitions:
        """Return all definitions."""
        rows = Counter({row: len(places) for row, places in self._places.items()})
        return _definitions(rows, (detail for known in self._entries.values() for _, detail in known.values()))

    def places(self, rows: Rows) -> dict[str, list[str]]:
        """Return where rows are, by their catalogs."""
        found: dict[str, list[str]] = {}
        for row, count in rows.items():
            if len(places := self._places.get(row, [])) < count:
                raise StoreError(f"the system catalog {row[0]} lacks a row that an update replaces")
            found.setdefault(row[0], []).extend(places[:count])
        return found

    def _replace(self, name: str, places: list[str], found: dict[str, Entry]) -> None:
        known = self._entries.setdefault(name, {})
        for place in filter(known.__contains__, places):
            row, detail = known.pop(place)
            self._count((name, row), detail, -1)
            self._places[name, row].remove(place)
            if not self._places[name, row]:
                del self._places[name, row]
        for place, (row, detail) in found.items():
            self._count((name, row), detail, 1)
            self._places.setdefault((name, row), []).append(place)
        known.update(found)

    def _count(self, row: tuple[str, str], detail: str | None, step: int) -> None:
        self._rows[row] += step
        if detail:
            self._details[detail] += step


def _definitions(rows: Rows, details: Iterable[str | None]) -> Definitions:
    files: dict[str, dict[int, int]] = {"table": {}, "index": {}}
    versions = set()
    for kind, oid, number, *xmin in map(str.split, filter(None, details)):
        if kind in files:
            files[kind][int(oid)] = int(number)
        else:
            versions.add((int(oid), int(number), xmin[0]))
    return Definitions(rows, files["table"], frozenset(versions), files["index"])


def _sum_of_hashes(found: Definitions) -> int:
    terms = (ascii(item).encode() for item in (*found.rows.elements(), *found.files.items()))
    return sum(int.from_bytes(hashlib.shake_128(term).digest(_TERM_BYTES), "big") for term in terms)
