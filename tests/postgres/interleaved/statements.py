"""The schema of a history, and the statements that never wait in PostgreSQL. `@` stands for the schema's name."""

SCHEMA = """
    CREATE SCHEMA @; GRANT USAGE ON SCHEMA @ TO PUBLIC;
    CREATE ROLE @_web LOGIN PASSWORD '{password}'; CREATE ROLE @_a ROLE @_web; CREATE ROLE @_b ROLE @_web;
    CREATE SEQUENCE ids; CREATE TABLE kinds (id int, {columns});
    CREATE TABLE notes (id int GENERATED ALWAYS AS IDENTITY (START 1000000), author text, tenant text, n int);
    INSERT INTO notes (tenant) VALUES ('@_a'), ('@_b');
    ALTER TABLE notes ENABLE ROW LEVEL SECURITY;
    CREATE POLICY own ON notes USING (tenant IN (current_user, current_setting('app.tenant', true)));
    CREATE VIEW all_notes AS TABLE notes;
    CREATE TABLE accounts AS SELECT 100 balance; CREATE VIEW locked AS TABLE accounts FOR UPDATE;
    GRANT ALL ON ids, notes_id_seq, notes, all_notes, accounts, locked TO PUBLIC;
    CREATE FUNCTION put(text, text, bool) RETURNS text LANGUAGE plpgsql AS 'BEGIN RETURN set_config($1, $2, $3); END';
    CREATE FUNCTION become(text) RETURNS text RETURN set_config('app.tenant', $1, false);
    CREATE FUNCTION flagged() RETURNS text SET work_mem = '9MB' RETURN put('app.' || 'flag', 'on', true);
    CREATE FUNCTION draw() RETURNS bigint RETURN nextval('ids');
    CREATE FUNCTION run(text) RETURNS void LANGUAGE plpgsql AS 'BEGIN EXECUTE $1; END';
    CREATE FUNCTION hurry(text) RETURNS void SET lock_timeout = 150 LANGUAGE plpgsql AS 'BEGIN EXECUTE $1; END';
    CREATE FUNCTION impatient() RETURNS int LANGUAGE sql AS 'SELECT balance FROM accounts FOR UPDATE NOWAIT';
    CREATE FUNCTION advance(c refcursor, OUT n int) LANGUAGE plpgsql AS 'BEGIN
        IF c::text NOT IN (SELECT name FROM pg_cursors) THEN OPEN c FOR SELECT generate_series(1, 99); END IF;
        FETCH c INTO n;
    END'
"""
SETTINGS = (
    "SELECT current_user, current_setting('app.tenant', true), current_setting('app.flag', true),"
    " current_setting('app.k' || 1, true), timestamptz '2020-01-02 03:04Z', current_setting('work_mem')"
)
BEGINNINGS = [
    *[("BEGIN", "")] * 3,
    ("BEGIN READ ONLY", ""),
    ("BEGIN ISOLATION LEVEL REPEATABLE READ; TABLE all_notes ORDER BY id", "reads snapshot"),
]
ENDINGS = ["COMMIT", "COMMIT", "ROLLBACK"]
TOPICS = {
    "roles": [
        ("SET {scope} ROLE {tenant}", ""),
        ("SELECT put('role', '{tenant}', {is_local})", ""),
        ("RESET ROLE", ""),
        (SETTINGS, ""),
    ],
    "settings": [
        ("SET {scope} app.tenant = '{tenant}'", ""),
        ("SELECT put('app.tenant', '{tenant}', {is_local})", ""),
        ("SELECT put('app.k' || 1, '{n}', {is_local})", ""),
        ("SELECT become('{tenant}')", ""),
        ("SELECT flagged()", ""),
        ("SET {scope} TimeZone = {n}", ""),
        ("RESET ALL", ""),
        *[(SETTINGS, "")] * 3,
    ],
    "rows": [
        ("INSERT INTO notes (author, tenant, n) VALUES ('{me}', '{tenant}', {n}) RETURNING id", "writes"),
        ("INSERT INTO all_notes (author, tenant, n) VALUES ('{me}', '{tenant}', {n})", "writes"),
        ("UPDATE notes SET n = n + 1 WHERE author = '{me}'", "writes"),
        ("DELETE FROM notes WHERE author = '{me}' AND n > {n}", "writes"),
        *[("TABLE notes ORDER BY id", "reads")] * 3,
    ],
    "sequences": [
        ("SELECT nextval('ids')", "writes"),
        ("SELECT draw()", "writes"),
        ("SELECT setval('ids', {last_id})", "writes"),
        ("SELECT currval('ids')", ""),
        ("SELECT lastval()", ""),
    ],
    "savepoints": [
        *[("SAVEPOINT s", "")] * 3,
        ("ROLLBACK TO s", ""),
        ("RELEASE s", ""),
        ("SELECT 1 / 0", ""),
    ],
    "prepared statements and cursors": [
        ("PREPARE p AS SELECT {n}", ""),
        ("EXECUTE p", ""),
        ("DEALLOCATE p", ""),
        ("DISCARD ALL", ""),
        *[("SELECT advance('c')", "cursor")] * 2,
    ],
    "notifications": [
        ("NOTIFY news, '{key}'", "writes"),
        *[("SELECT pg_notify('news', '{me}{key}')", "")] * 2,
        ("LISTEN channel{key}", ""),
        ("UNLISTEN channel{key}", ""),
        ("SELECT pg_listening_channels() ORDER BY 1", ""),
        ("SELECT state FROM pg_stat_get_activity(pg_backend_pid())", ""),
    ],
    "advisory locks": [
        ("SELECT pg_try_advisory_lock{shared}({key})", "locks"),
        ("SELECT pg_try_advisory_xact_lock{shared}({key})", "locks"),
        *[("SELECT pg_advisory_unlock{shared}({key})", "")] * 2,
        ("SELECT pg_try_advisory_lock({key}), pg_advisory_unlock({key}), pg_advisory_unlock({key})", "locks"),
        ("SELECT pg_advisory_unlock_all()", ""),
    ],
}
"""Each statement has marks: it `reads` what others write, `writes`, `locks`, or opens a `cursor` or a `snapshot`."""

LOCKS = [
    "LOCK accounts",
    "LOCK TABLE accounts IN EXCLUSIVE MODE",
    "SELECT run('LO' || 'CK accounts IN EXCLUSIVE MODE')",
    "SELECT balance FROM accounts FOR UPDATE SKIP LOCKED",
    "SELECT count(*) FROM (TABLE accounts FOR SHARE) shared",
    "TABLE locked",
]
DEPOSIT = "UPDATE accounts SET balance = balance + 50"
BLOCKED = [DEPOSIT, "TABLE accounts FOR UPDATE", "SELECT run($$LOCK accounts$$)"]
"""Each of them waits for each of `LOCKS`."""
IMPATIENT = ["BEGIN; LOCK accounts NOWAIT", "SELECT run('LOCK accounts NO' || 'WAIT')", f"SELECT hurry('{DEPOSIT}')"]
IMPATIENT_FOR_ROWS = ["TABLE accounts FOR UPDATE NOWAIT", "SELECT impatient()"]
