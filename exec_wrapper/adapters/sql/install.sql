-- What the store adds to a database that serves SQL clients. No part of it is in a snapshot or a dump.

CREATE TABLE spare_capture.changed_rows (
    relation oid, is_new boolean, image text, precedes_truncation boolean, writer xid8 DEFAULT pg_current_xact_id()
);
-- While a snapshot is held, a scan would also meet all rows that were captured since then.
CREATE INDEX ON spare_capture.changed_rows (writer);
CREATE TABLE spare_capture.history (mark bigint, relation oid, is_new boolean, image text);
-- The contents of these three are replicated like those of a client's tables and sequences.
CREATE TABLE spare_capture.staged (key text, start bigint, staged_s bigint, data text, PRIMARY KEY (key, start));
ALTER TABLE spare_capture.staged ALTER data SET STORAGE EXTERNAL;
INSERT INTO spare_capture.staged VALUES ('0000000000000002', 2, 999999999999, '2');  -- see `Staging.revision`
CREATE SEQUENCE spare_capture.next_oid START 1000000001;
CREATE SEQUENCE spare_capture.result;

-- Copying a row takes about 15 times its size in memory. The store checks the rows that no trigger sees.
CREATE FUNCTION spare_capture.require_small(size bigint) RETURNS void LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp AS $$
DECLARE mib bigint := coalesce(nullif(current_setting('spare.row_mib_max', true), ''), '32');
BEGIN
    IF size > mib << 20 THEN
        RAISE feature_not_supported USING MESSAGE = format('a row has more than %s MiB as text; split it, or raise'
            ' memory_mib and the database setting spare.row_mib_max', mib);
    END IF;
END $$;

-- The owner's role is the first object with an agreed id.
UPDATE pg_authid SET oid = 1000000000 WHERE rolname = current_database();
UPDATE pg_database SET datdba = 1000000000 WHERE oid = 5;
UPDATE pg_shdepend SET refobjid = 1000000000 WHERE objid = 5;

-- A connection may take a temporary schema of its own, and would otherwise create it on only some replicas.
INSERT INTO pg_namespace SELECT 999999000 + 2 * n + is_toast, concat('pg_', repeat('toast_', is_toast), 'temp_', n), 10
FROM generate_series(0, 47) n, generate_series(0, 1) is_toast;

-- ── Sessions. Arguments and results are hexadecimal; see `Backend.call`. ──

SET LOCAL search_path = pg_catalog;
CREATE FUNCTION spare_decode(text) RETURNS text RETURN convert_from(decode($1, 'hex'), 'UTF8');
CREATE FUNCTION spare_encode(jsonb) RETURNS text RETURN encode(convert_to($1::text, 'UTF8'), 'hex');

CREATE PROCEDURE spare_raise(code text, reason text) LANGUAGE plpgsql AS $$
BEGIN
    RAISE USING ERRCODE = code, MESSAGE = pg_catalog.spare_decode(reason);
END $$;

CREATE FUNCTION spare_fail(code text, reason text) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    RAISE USING ERRCODE = code, MESSAGE = reason;
END $$;

CREATE FUNCTION spare_describe_session(custom_names text) RETURNS text RETURN spare_encode(jsonb_build_object(
    'settings', ARRAY(
        SELECT format('SELECT pg_catalog.set_config(%L, %s, false)', name, setting) FROM (
            SELECT name, quote_literal(setting) setting FROM pg_settings
            WHERE source = 'session' AND name !~ '^transaction_(?!timeout)'
            -- The name of a role may pass to another one.
            UNION SELECT 'role', format('pg_catalog.pg_get_userbyid(%L)', quote_ident(current_user)::regrole::oid)
            WHERE current_setting('role') <> 'none'
            UNION SELECT lower(name COLLATE "C"), quote_literal(current_setting(name, true))
            FROM jsonb_array_elements_text(spare_decode(custom_names)::jsonb) name
            WHERE 'NO_SHOW_ALL' = ANY (pg_settings_get_flags(name))
        ) settings WHERE setting IS NOT NULL ORDER BY name = 'role', name COLLATE "C"
    ),
    'prepared', ARRAY(
        SELECT ARRAY[name, coalesce(spare_decode(substring(statement FROM '-- stands for ([0-9a-f]+)$')), statement)]
        FROM pg_prepared_statements WHERE from_sql ORDER BY name
    ),
    'cursors', ARRAY(SELECT ARRAY[name, statement] FROM pg_cursors WHERE is_holdable ORDER BY name)
));

-- A prepared statement whose table is gone gets a stand-in that fails, until the table is there again.
-- A setting that fails, such as a role, ends the session.
CREATE FUNCTION spare_restore_session(setup text) RETURNS text LANGUAGE plpgsql AS $$
DECLARE item pg_catalog.jsonb; name pg_catalog.text; statement pg_catalog.text;
BEGIN
    -- An item is a setting's statement, or the name and the statement of a PREPARE.
    FOREACH item IN ARRAY ARRAY(SELECT jsonb_array_elements(spare_decode(setup)::pg_catalog.jsonb)) LOOP
        name := item ->> -2;
        statement := coalesce(item ->> 1, item #>> '{}');
        BEGIN
            EXECUTE statement;
        EXCEPTION WHEN OTHERS THEN
            IF name IS NULL THEN RAISE; END IF;
            EXECUTE format('PREPARE %I AS SELECT pg_catalog.spare_fail(%L, %L) -- stands for %s',
                name, SQLSTATE, SQLERRM, encode(convert_to(statement, 'UTF8'), 'hex'));
        END;
    END LOOP;
    RETURN spare_encode('null');
END $$;

-- Returns `currval` by the OID of each sequence that the session has used, and the OID for `lastval` as "last".
CREATE FUNCTION spare_take_sequence_values(moved text) RETURNS text LANGUAGE plpgsql SECURITY DEFINER
SET search_path = pg_catalog, pg_temp AS $$
DECLARE used jsonb := '{}'; sequence oid;
BEGIN
    FOR sequence IN SELECT jsonb_array_elements_text(spare_decode(moved)::jsonb) LOOP
        BEGIN
            used := used || jsonb_build_object(sequence, real_currval(sequence));
            IF real_lastval() = real_currval(sequence) THEN used := used || jsonb_build_object('last', sequence); END IF;
        EXCEPTION WHEN object_not_in_prerequisite_state THEN
        END;
    END LOOP;
    DISCARD SEQUENCES;
    RETURN spare_encode(used);
END $$;

-- The proxy's state of the session: `pid`, `sequences` as above, its `own` advisory locks and those of `others`.
CREATE FUNCTION spare_context() RETURNS jsonb SECURITY DEFINER RETURN coalesce(split_part(pg_read_file(
    current_setting('unix_socket_directories') || '/context-' || pg_backend_pid(), 0, 100000000, true
), E'\n', 1), '{}')::jsonb;

-- The shim replaces the code of these two; see preload/sharing.c.
CREATE FUNCTION spare_note_row(text, oid) RETURNS text STRICT LANGUAGE internal AS 'binary_upgrade_set_next_pg_type_oid';
CREATE FUNCTION spare_note_lock(boolean) RETURNS void STRICT LANGUAGE internal AS 'binary_upgrade_set_next_array_pg_type_oid';

-- The proxy keeps the advisory locks, and learns of each call from a notice. A lock is its key and "s" or "x".
CREATE FUNCTION spare_lock(function text, key text) RETURNS boolean LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    lock text := key || CASE WHEN function LIKE '%shared' THEN 's' ELSE 'x' END;
    context jsonb := spare_context();
    -- The context lacks the calls of this step, so each leaves a real lock in one of these classes.
    taken int := hashtext(concat(context -> 'version', '+', lock));
    released int := hashtext(concat(context -> 'version', '-', lock));
BEGIN
    PERFORM spare_note_lock(false);
    IF function LIKE '%unlock%' THEN
        IF key <> '' AND coalesce((context -> 'own' ->> lock)::int, (context -> 'own' ? lock)::int, 0) <= (
            SELECT count(*) FILTER (WHERE classid = released::oid) - count(*) FILTER (WHERE classid = taken::oid)
            FROM pg_locks WHERE pid = real_pg_backend_pid() AND objsubid = 2
        ) THEN
            RAISE WARNING 'you don''t own a lock of type %Lock', CASE WHEN lock ~ 's' THEN 'Share' ELSE 'Exclusive' END;
            RETURN false;
        END IF;
        -- A front of release 0.3.0 sends neither versions nor counts.
        PERFORM real_pg_advisory_xact_lock_shared(released, uuid_hash(gen_random_uuid())) WHERE context ? 'version';
    ELSIF context -> 'others' ? (key || 'x') OR lock ~ 'x' AND context -> 'others' ? (key || 's') THEN
        IF function NOT LIKE '%try%' THEN
            RAISE INFO '%', lock USING ERRCODE = '55SP1';
            PERFORM spare_note_lock(true);
            PERFORM pg_sleep('infinity');  -- until the adapter closes the connection
        END IF;
        RETURN false;
    ELSIF function NOT LIKE '%xact%' THEN
        PERFORM real_pg_advisory_xact_lock_shared(taken, uuid_hash(gen_random_uuid()));
    END IF;
    RAISE INFO '% %', function, lock USING ERRCODE = '01SP1';
    RETURN true;
END $$;

-- ── Functions to which the objects of clients refer. Their OIDs are in stored states, and must never change. ──

CREATE PROCEDURE spare_capture.define(id int, name text, arguments text, definition text) LANGUAGE plpgsql AS $$
DECLARE signature text := format('%s(%s)', name, arguments); created oid;
BEGIN
    IF to_regprocedure(signature) IS NOT NULL THEN
        EXECUTE format('ALTER FUNCTION %s RENAME TO real_%s', signature, name);
    END IF;
    EXECUTE format('CREATE FUNCTION %s %s', signature, definition);
    created := signature::regprocedure;
    DELETE FROM pg_depend WHERE classid = 'pg_proc'::regclass AND objid = created;
    DELETE FROM pg_shdepend WHERE classid = 'pg_proc'::regclass AND objid = created;
    UPDATE pg_proc SET oid = id WHERE oid = created;
END $$;

DO $do$
DECLARE
    -- Every name is qualified, because the first variant runs with the client's search path.
    log_row text := $f$ RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER AS $$ DECLARE image pg_catalog.text; BEGIN
        IF TG_OP OPERATOR(pg_catalog.<>) 'INSERT' THEN
            INSERT INTO spare_capture.changed_rows VALUES (TG_RELID, false, pg_catalog.spare_note_row(%s, TG_RELID));
        END IF;
        IF TG_OP OPERATOR(pg_catalog.<>) 'DELETE' THEN
            image := pg_catalog.spare_note_row(%s, TG_RELID);
            IF pg_catalog.octet_length(image) OPERATOR(pg_catalog.>) 1048576 THEN
                PERFORM spare_capture.require_small(pg_catalog.octet_length(image));
            END IF;
            INSERT INTO spare_capture.changed_rows VALUES (TG_RELID, true, image);
        END IF;
        RETURN NULL;
    END $$ $f$;
    -- A function in the language SQL would return null instead of void.
    void_call text := $f$ RETURNS void STRICT LANGUAGE plpgsql AS $$ BEGIN PERFORM pg_catalog.spare_lock(%L, %s); END $$ $f$;
    name text; n int; kind text;
BEGIN
    -- The settings make the text of a row independent of the session, and cost more than all the rest.
    CALL spare_capture.define(7001, 'spare_log_plain_row', '', format(
        log_row, 'pg_catalog.textin(pg_catalog.record_out(OLD))', 'pg_catalog.textin(pg_catalog.record_out(NEW))'));
    CALL spare_capture.define(7002, 'spare_log_row', '',
        format(log_row, 'spare_capture.print_row(TG_RELID, OLD)', 'spare_capture.print_row(TG_RELID, NEW)')
        || $f$ {text_settings} $f$);
    -- The built-in generator is seeded once for each connection. This one draws from the stream of the step.
    CALL spare_capture.define(7003, 'random', '', $f$ RETURNS float8
        RETURN ('x' || right(gen_random_uuid()::text, 12))::bit(48)::bigint::float8 / 281474976710656 $f$);
    CALL spare_capture.define(7004, 'pg_backend_pid', '', $f$ RETURNS int STABLE
        RETURN coalesce((spare_context() ->> 'pid')::int, real_pg_backend_pid()) $f$);
    CALL spare_capture.define(7005, 'currval', 'regclass', $f$ RETURNS bigint STRICT LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp AS $$ BEGIN
        RETURN real_currval($1);
    EXCEPTION WHEN object_not_in_prerequisite_state THEN
        RETURN coalesce((spare_context() -> 'sequences' ->> $1::oid::text)::bigint, real_currval($1));
    END $$ $f$);
    CALL spare_capture.define(7006, 'lastval', '', $f$ RETURNS bigint LANGUAGE plpgsql
    SET search_path = pg_catalog, pg_temp AS $$
    DECLARE last oid := (SELECT oid FROM pg_class WHERE oid = (spare_context() -> 'sequences' ->> 'last')::oid);
    BEGIN
        RETURN real_lastval();
    EXCEPTION WHEN object_not_in_prerequisite_state THEN
        RETURN coalesce(currval(last), real_lastval());
    END $$ $f$);
    CALL spare_capture.define(7007, 'pg_advisory_unlock_all', '', format(void_call, 'unlock_all', $$''$$));
    FOR name, n IN SELECT * FROM unnest('{advisory_lock, advisory_lock_shared, advisory_xact_lock,
        advisory_xact_lock_shared, try_advisory_lock, try_advisory_lock_shared, try_advisory_xact_lock,
        try_advisory_xact_lock_shared, advisory_unlock, advisory_unlock_shared}'::text[]) WITH ORDINALITY
    LOOP
        kind := CASE WHEN n <= 4 THEN void_call ELSE 'RETURNS boolean STRICT RETURN spare_lock(%L, %s)' END;
        CALL spare_capture.define(7010 + n, 'pg_' || name, 'bigint', format(kind, name, '$1::pg_catalog.text'));
        CALL spare_capture.define(7020 + n, 'pg_' || name, 'int, int', format(kind, name, $$pg_catalog.concat($1, ',', $2)$$));
    END LOOP;
    FOR name, kind, n IN SELECT * FROM unnest(
        '{table, indexes, total_relation, relation, relation, database, database}'::text[],
        '{regclass, regclass, regclass, regclass, "regclass, text", name, oid}'::text[]
    ) WITH ORDINALITY LOOP
        CALL spare_capture.define(7030 + n, format('pg_%s_size', name), kind, format(
            'RETURNS bigint RETURN spare_size(%L, %s)', name,
            CASE n WHEN 5 THEN '$1, $2' WHEN 6 THEN '(SELECT oid FROM pg_database WHERE datname = $1)' ELSE '$1' END));
    END LOOP;
END $do$;

-- Large objects have no triggers. With the second statement, pg_dump takes these privileges for the initial ones.
REVOKE EXECUTE ON FUNCTION lo_creat, lo_create, lo_from_bytea, spare_log_plain_row, spare_log_row FROM PUBLIC;
INSERT INTO pg_init_privs SELECT oid, tableoid, 0, 'i', proacl FROM pg_proc
WHERE proname IN ('lo_creat', 'lo_create', 'lo_from_bytea', 'spare_log_plain_row', 'spare_log_row');

-- ── Definitions; see `definitions.py`. ──

-- These types have no suitable text input, so their bytes are copied.
CREATE FUNCTION spare_capture.to_pg_node_tree(text) RETURNS pg_node_tree LANGUAGE internal STRICT AS 'byteasend';
CREATE FUNCTION spare_capture.from_anyarray(anyarray) RETURNS bytea LANGUAGE internal STRICT AS 'byteasend';
CREATE FUNCTION spare_capture.to_privileges(bytea) RETURNS aclitem[] LANGUAGE internal STRICT AS 'byteasend';
CREATE FUNCTION spare_capture.to_anyarray(bytea) RETURNS bytea LANGUAGE internal STRICT AS 'byteasend';
UPDATE pg_proc SET prorettype = 'anyarray'::regtype WHERE oid = 'spare_capture.to_anyarray'::regproc;

-- Only a command can create or remove a file, so a short-lived relation gives or takes it. A relation without a
-- file has its displaced OID as the number of one that does not exist. Each carrier has another name, because a
-- search for a name meets all rows that have had it in the same transaction.
CREATE FUNCTION spare_capture.create_file(relation pg_class) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    kind text := CASE relation.relkind WHEN 'S' THEN 'SEQUENCE' ELSE 'TABLE' END;
    carrier text := 'spare_capture.carrier_' || relation.oid;
BEGIN
    EXECUTE format('CREATE %s %s %s %s',
        CASE relation.relpersistence WHEN 'u' THEN 'UNLOGGED' END, kind, carrier, CASE kind WHEN 'TABLE' THEN '()' END);
    UPDATE pg_class SET (relfilenode, relpages, reltuples, relallvisible, relfrozenxid, relminmxid) = (
        SELECT relfilenode, relpages, reltuples, relallvisible, relfrozenxid, relminmxid
        FROM pg_class WHERE oid = to_regclass(carrier)
    ) WHERE oid = relation.oid;
    UPDATE pg_class SET relfilenode = spare_capture.displaced(oid) WHERE oid = to_regclass(carrier);
    EXECUTE format('DROP %s %s', kind, carrier);
END $$;

CREATE FUNCTION spare_capture.remove_file(file oid) RETURNS void LANGUAGE plpgsql AS $$
DECLARE carrier text := 'spare_capture.carrier_' || file;
BEGIN
    EXECUTE format('CREATE VIEW %s AS SELECT', carrier);
    UPDATE pg_class SET relkind = 'm', relam = 2, relfilenode = file WHERE oid = to_regclass(carrier);
    EXECUTE 'DROP MATERIALIZED VIEW ' || carrier;
END $$;

-- The server would let a table's owner drop the hidden trigger, and the rest of that transaction would not be logged.
-- Some drops fire no event, so the store also copies every table that has lost its trigger.
CREATE FUNCTION spare_capture.keep_triggers() RETURNS event_trigger LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    PERFORM spare_fail('0A000', 'replication needs the trigger ' || object_identity)
    FROM pg_event_trigger_dropped_objects() JOIN pg_class ON oid = objid WHERE classid = 'pg_trigger'::regclass;
END $$;
CREATE EVENT TRIGGER spare_keep_triggers ON sql_drop EXECUTE FUNCTION spare_capture.keep_triggers();

-- See `normalize.sql`.
CREATE EVENT TRIGGER spare_capture ON ddl_command_end EXECUTE FUNCTION spare_capture.agree_on_versions();
UPDATE pg_attribute SET attoptions = '{pg_attver=1}' WHERE attrelid >= 16384 AND attoptions IS NOT NULL;

-- See also preload/privacy.c. Statistics would show values, and a function can be called by its OID.
UPDATE pg_attribute SET attstattarget = 0 FROM pg_class WHERE oid = attrelid AND relnamespace = 'spare_capture'::regnamespace;
REVOKE ALL ON ALL ROUTINES IN SCHEMA spare_capture FROM PUBLIC;
INSERT INTO pg_init_privs SELECT oid, tableoid, 0, 'e', proacl FROM pg_proc WHERE pronamespace = 'spare_capture'::regnamespace;

-- pg_dump omits the members of a built-in extension.
INSERT INTO pg_depend SELECT own.*, 0, e.tableoid, e.oid, 0, 'e' FROM pg_extension e, (
    SELECT classid, objid FROM pg_depend WHERE refobjid = 'spare_capture'::regnamespace
    UNION SELECT 'pg_namespace'::regclass, 'spare_capture'::regnamespace UNION SELECT tableoid, oid FROM pg_event_trigger
) own WHERE extname = 'plpgsql';

-- The OID that initdb gives this language depends on the number of collations in the image.
UPDATE pg_proc SET prolang = 7000 FROM pg_language l WHERE prolang = l.oid AND lanname = 'plpgsql';
UPDATE pg_description SET objoid = 7000 FROM pg_language l WHERE objoid = l.oid AND lanname = 'plpgsql';
UPDATE pg_depend SET objid = 7000 FROM pg_language l WHERE objid = l.oid AND lanname = 'plpgsql';
DELETE FROM pg_depend WHERE refclassid = 'pg_language'::regclass;
UPDATE pg_language SET oid = 7000 WHERE lanname = 'plpgsql';

-- The server must first forget that the sequences are new.
COMMIT;
-- `setval` needs no name. With the OID of a system catalog, not even pg_write_all_data may change a sequence.
DO $$
DECLARE created oid; id int;
BEGIN
    FOR created, id IN SELECT seqrelid, 7099 + row_number() OVER (ORDER BY seqrelid) FROM pg_sequence LOOP
        UPDATE pg_depend SET objid = id WHERE objid = created;
        DELETE FROM pg_shdepend WHERE objid = created;
        WITH columns AS (UPDATE pg_attribute SET attrelid = id WHERE attrelid = created),
            options AS (UPDATE pg_sequence SET seqrelid = id WHERE seqrelid = created)
        UPDATE pg_class SET oid = id WHERE oid = created;
    END LOOP;
END $$;
