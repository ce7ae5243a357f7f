"""What steps must know about the definitions. Each part is read when it is first needed after a schema change."""

import re
from functools import cached_property
from typing import Dict, List

from exec_wrapper.adapters.sql.definitions import FIRST_OID
from exec_wrapper.adapters.sql.postgresql_session import SqlSession
from exec_wrapper.protocol.sql.statements import WORD
from exec_wrapper.stores.postgresql.connection import Connection

_OF_ALL_SEQUENCES = re.compile(rb"pg_sequence(?:s|_last_value)\b", re.IGNORECASE)


class Outline:
    """Describes one version of the definitions."""

    def __init__(self, connection: Connection[SqlSession], version: int) -> None:
        self._connection, self.version = connection, version

    @cached_property
    def sequences(self) -> Dict[int, str]:
        """The names of the clients' sequences, by their OIDs."""
        return {
            one.oid: name for name, one in self._connection.session.catalog.sequences.items() if one.oid >= FIRST_OID
        }

    def named_sequences(self, text: bytes) -> List[int]:
        """Return the sequences that SQL text may name."""
        words = self._sequences_by_word
        return [oid for word in words.keys() & WORD.findall(text.lower()) for oid in words[word]] if words else []

    def may_read_sequence(self, text: bytes) -> bool:
        """Return whether SQL text may name a sequence, or a view of them."""
        return bool(self.sequences and (self.named_sequences(text) or _OF_ALL_SEQUENCES.search(text)))

    @cached_property
    def _sequences_by_word(self) -> Dict[bytes, List[int]]:
        found: Dict[bytes, List[int]] = {}
        for oid, name in self.sequences.items():
            found.setdefault(b"".join(WORD.findall(name.encode().lower())[-1:]), []).append(oid)
        return found

    @cached_property
    def unshared_tables(self) -> List[int]:
        """Those whose writers need the turn (C6)."""
        keyless = [one.oid for one in self._connection.session.tables.values() if one.is_referenced and not one.lookup]
        return keyless + self._select("SELECT DISTINCT indrelid FROM pg_index WHERE NOT indimmediate")

    @cached_property
    def has_deferred_triggers(self) -> bool:
        """Whether a COMMIT may execute statements."""
        return bool(self._select("SELECT oid FROM pg_trigger WHERE tgdeferrable LIMIT 1"))

    def _select(self, query: str) -> List[int]:
        with self._connection.errors():
            return [oid for (oid,) in self._connection.session.query(query)]
