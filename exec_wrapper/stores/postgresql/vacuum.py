"""Finds what autovacuum would do now. The server of an updater stops before autovacuum wakes up.

The counts of dead and inserted rows survive a shutdown, so they add up over an updater's runs.

Source: PostgreSQL's manual, "The Autovacuum Daemon".
"""

from collections.abc import Callable, Sequence
from typing import Any

_SETTING = """coalesce(
    (SELECT option_value FROM pg_options_to_table(reloptions) WHERE option_name = 'autovacuum_{0}'),
    current_setting('autovacuum_{0}'))::float8"""


def _exceeds(count: str, kind: str) -> str:
    threshold, share = _SETTING.format(kind + "_threshold"), _SETTING.format(kind + "_scale_factor")
    return f"({threshold} >= 0 AND pg_stat_get_{count}(oid) > {threshold} + {share} * greatest(reltuples, 0))"


# Freezing is due a little early, or each clone would begin it. The server's own default for that is three quarters.
_DUE = f"""
    SELECT oid::regclass::text, age(relfrozenxid) > 0.75 * {_SETTING.format("freeze_max_age")},
        {_exceeds("dead_tuples", "vacuum")} OR {_exceeds("ins_since_vacuum", "vacuum_insert")},
        relkind <> 't' AND {_exceeds("mod_since_analyze", "analyze")}
    FROM pg_class WHERE relkind IN ('r', 'm', 't') AND relpersistence <> 't' ORDER BY oid
"""  # noqa: S608 - only constants


def due_vacuums(query: Callable[[str], Sequence[Sequence[Any]]], analyzes: bool) -> list[str]:
    """Return the statements to run, each outside a transaction. `query` returns the rows of a superuser's statement."""
    query("SELECT pg_stat_force_next_flush()")  # The session's own changes count too.
    statements = []
    for name, is_old, is_dirty, is_changed in query(_DUE):
        if is_old or is_dirty:
            statements.append(f"VACUUM (FREEZE {is_old}, PROCESS_TOAST false) {name}")
        if analyzes and is_changed:
            statements.append("ANALYZE " + name)
    return statements
