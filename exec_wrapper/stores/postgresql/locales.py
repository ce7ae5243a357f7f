"""Keeps a state from being loaded into a database with another locale.

The locale decides the order of text, and so the meaning of constraints, indexes and partition bounds. A state names its
locale unless that is the default.
"""

import re

from exec_wrapper.stores.sql_servers import DEFAULT_LOCALE
from exec_wrapper.stores.store import StoreError

SELECT_LOCALE = "SELECT datcollate FROM pg_catalog.pg_database WHERE datname = pg_catalog.current_database()"
_HEADER = "-- Locale: {0}\nDO $$BEGIN IF ({1}) <> '{0}' THEN RAISE 'the state needs the locale {0}'; END IF; END$$;\n"


def schema_header(locale: str) -> bytes:
    """Return what precedes the SQL definitions in the state of a database with this locale."""
    return b"" if locale == DEFAULT_LOCALE else _HEADER.format(locale, SELECT_LOCALE).encode()


def locale_of_schema(schema: bytes) -> str:
    """Return the locale that `schema_header` has recorded."""
    found = re.match(rb"-- Locale: ([\w.-]+)\n", schema)
    return found[1].decode() if found else DEFAULT_LOCALE


def require_same_locale(of_state: str, of_database: str) -> None:
    """Raise `StoreError` if the two differ."""
    if of_state != of_database:
        raise StoreError(
            f"the state has the locale {of_state}, but this image has {of_database}; "
            f'build it with locale = "{of_state}" under [postgresql],'
            " or move the data with an SQL dump"
        )
