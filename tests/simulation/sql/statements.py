"""The statements of the workload, and the locks that PostgreSQL takes for them.

A row's value is a list. Each write appends the number of its statement, so a value shows which writes it has seen.
"""

from typing import NamedTuple

ROWS = {table: [f"{table}{at}" for at in range(3)] for table in "ab"}
SCHEMA = """
    CREATE TABLE a (k text PRIMARY KEY, v text); CREATE TABLE b (k text, v text);
    INSERT INTO a SELECT 'a' || generate_series(0, 2), ''; INSERT INTO b SELECT 'b' || generate_series(0, 2), '';
    CREATE TABLE copies (n int, k text, v text); CREATE TABLE eras AS SELECT 0 n; CREATE SEQUENCE numbers;
    CREATE TABLE deferred (n int UNIQUE DEFERRABLE); CREATE TABLE versions (n int);
    CREATE FUNCTION append(text, int) RETURNS void LANGUAGE plpgsql AS $$ BEGIN
        EXECUTE format('UPDATE %I SET v = v || $2 WHERE k = $1', left($1, 1)) USING $1, ' ' || $2; END $$;
    CREATE FUNCTION lock_and_fail(int) RETURNS void LANGUAGE plpgsql AS $$ BEGIN
        PERFORM pg_advisory_xact_lock($1); RAISE division_by_zero; EXCEPTION WHEN division_by_zero THEN END $$
"""
TEXTS = {
    "begin": "BEGIN ISOLATION LEVEL {mode}",
    "commit": "COMMIT",
    "rollback": "ROLLBACK",
    "savepoint": "SAVEPOINT s",
    "rollback_to": "ROLLBACK TO s",
    "error": "SELECT 1 / 0",
    "level": "SHOW transaction_isolation",
    "read": "SELECT k, v FROM {table} WHERE k = '{row}'",
    "scan": "SELECT k, v FROM {table} ORDER BY k",
    "append": "UPDATE {table} SET v = v || ' {n}' WHERE k = '{row}'",
    "append_returning": "UPDATE {table} SET v = v || ' {n}' WHERE k = '{row}' RETURNING k, v",
    "append_in_function": "SELECT append('{row}', {n})",
    "append_after_set": "SET TRANSACTION READ WRITE; UPDATE {table} SET v = v || ' {n}' WHERE k = '{row}'",
    "copy": "INSERT INTO copies SELECT {n}, k, v FROM {table} WHERE k = '{row}'",
    "notify": "SELECT pg_notify('seen', concat_ws(':', {n}, k, v)) FROM {table} WHERE k = '{row}'",
    "cursor": "DECLARE c{n} CURSOR FOR SELECT k, v FROM {table} ORDER BY k",
    "unordered_cursor": "DECLARE c{n} CURSOR FOR SELECT k, v FROM {table}",
    "fetch": "FETCH c{key}",
    "draw": "SELECT nextval('numbers')",
    "lock_row": "SELECT k, v FROM {table} WHERE k = '{row}' FOR {mode}",
    "lock_row_nowait": "SELECT k, v FROM {table} WHERE k = '{row}' FOR {mode} NOWAIT",
    "lock_table": "LOCK TABLE {table} IN {mode} MODE",
    "advisory": "SELECT pg_advisory_xact_lock({key})",
    "set_and_advisory": "SET TRANSACTION READ WRITE; SELECT pg_advisory_xact_lock({key})",
    "shared_advisory": "SELECT pg_advisory_xact_lock_shared({key})",
    "try_advisory": "SELECT pg_try_advisory_xact_lock({key})",
    "session_advisory": "SELECT pg_advisory_lock({key})",
    "caught_advisory": "SELECT lock_and_fail({key})",
    "unlock": "SELECT pg_advisory_unlock_all()",
    "analyze": "ANALYZE copies",
    "deferred": "INSERT INTO deferred VALUES ({n})",
    "era": "SELECT n FROM eras",
    "truncate": "TRUNCATE eras; INSERT INTO eras VALUES ({n})",
    "migrate": "CREATE TABLE added{n} (); INSERT INTO versions VALUES ({n})",
    "temporary": "CREATE TEMPORARY TABLE mine{n} ()",
    "drop_temporary": "CALL spare_capture.drop_temporary('{key}')",
    "version": "INSERT INTO versions VALUES ({n})",
    "slow": "SELECT pg_sleep({key} / 1000.0)",
    "timeout": "SET LOCAL statement_timeout = {key}; SELECT pg_sleep(3600)",
    "lock_timeout": "SET LOCAL lock_timeout = {key}",
    "idle_timeout": "SET LOCAL idle_in_transaction_session_timeout = {key}",
    "empty": "",
    "listen": "LISTEN seen",
    "copies": "SELECT n, k, v FROM copies ORDER BY n",
}
READ_COMMITTED = "READ COMMITTED"
APPENDS = ("append", "append_returning", "append_in_function", "append_after_set")
CURSORS = ("cursor", "unordered_cursor")
ROW_LOCKS = ("lock_row", "lock_row_nowait")
WRITES = (*APPENDS, *ROW_LOCKS, "copy", "draw", "analyze", "deferred", "truncate", "migrate", "version", "temporary")
TABLE_MODES = {
    "ACCESS SHARE": ".......x",
    "ROW SHARE": "......xx",
    "ROW EXCLUSIVE": "....xxxx",
    "SHARE UPDATE EXCLUSIVE": "...xxxxx",
    "SHARE": "..xx.xxx",
    "SHARE ROW EXCLUSIVE": "..xxxxxx",
    "EXCLUSIVE": ".xxxxxxx",
    "ACCESS EXCLUSIVE": "xxxxxxxx",
}
"""Each mode conflicts with those at whose positions it has an x."""
ROW_MODES = {
    "KEY SHARE": "ACCESS SHARE",
    "SHARE": "ROW SHARE",
    "NO KEY UPDATE": "EXCLUSIVE",
    "UPDATE": "ACCESS EXCLUSIVE",
}
"""Row locks conflict as these table locks do."""


class Lock(NamedTuple):
    name: str
    mode: str
    is_explicit: bool = False

    def conflicts_with(self, other: Lock) -> bool:
        return self.name == other.name and TABLE_MODES[self.mode][list(TABLE_MODES).index(other.mode)] == "x"


class Statement(NamedTuple):
    kind: str
    n: int = 0
    """No other statement of the run has this number."""
    table: str = ""
    row: str = ""
    mode: str = ""
    key: int = 0
    """An advisory lock, the number of a cursor, or milliseconds."""

    @property
    def text(self) -> str:
        return TEXTS[self.kind].format(**self._asdict())

    @property
    def rows(self) -> list[str]:
        """Those on which its results or its writes depend."""
        if self.kind in ("scan", *CURSORS):
            return ROWS[self.table]
        return ["eras"] if self.kind in ("era", "truncate") else [self.row] * ("{row}" in TEXTS[self.kind])

    @property
    def locks(self) -> list[Lock]:
        if self.kind in APPENDS:
            return [Lock(self.table, "ROW EXCLUSIVE"), Lock(self.row, ROW_MODES["NO KEY UPDATE"])]
        if self.kind in ROW_LOCKS:
            return [Lock(self.table, "ROW SHARE", True), Lock(self.row, ROW_MODES[self.mode], True)]
        if self.kind == "lock_table":
            return [Lock(self.table, self.mode, True)]
        if self.kind in ("era", "truncate"):
            return [Lock("eras", "ACCESS SHARE" if self.kind == "era" else "ACCESS EXCLUSIVE")]
        if self.kind.endswith("advisory"):
            mode = "SHARE" if self.kind == "shared_advisory" else "EXCLUSIVE"
            return [Lock(f"advisory {self.key}", mode, self.kind != "caught_advisory")]
        return [Lock(self.table, "ACCESS SHARE")] * ("{table}" in TEXTS[self.kind])
