-- The objects that the PostgreSQL store adds to a database. None of them is part of a snapshot or a dump.
-- The store's own session has session_replication_role = replica, in which these triggers do not fire.
CREATE SCHEMA spare_capture;
CREATE TABLE spare_capture.changed_rows (relation oid, is_new boolean, image text, precedes_truncation boolean);
CREATE TABLE spare_capture.schema_changes (command text);
-- Existing content was not restored by the store, so record a schema change; the store then normalizes it.
INSERT INTO spare_capture.schema_changes VALUES ('installation');

-- The settings make the text of a row independent of the service's session.
--
-- Other triggers can write to a table between this trigger and the truncation. The log of a table therefore ends at its
-- first truncation, with the removal of all rows and a NULL image, and the store reads the final content from the table.
CREATE FUNCTION spare_capture.log_row() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER {text_settings} AS $$
DECLARE
    checks oid[];
BEGIN
    IF TG_OP IN ('UPDATE', 'DELETE') THEN
        INSERT INTO spare_capture.changed_rows VALUES (TG_RELID, false, spare_capture.print_row(TG_RELID, OLD), false);
    END IF;
    IF TG_OP IN ('UPDATE', 'INSERT') THEN
        INSERT INTO spare_capture.changed_rows VALUES (TG_RELID, true, spare_capture.print_row(TG_RELID, NEW), false);
    END IF;
    IF TG_OP = 'TRUNCATE' THEN
        UPDATE spare_capture.changed_rows SET precedes_truncation = true WHERE relation = TG_RELID
        AND NOT EXISTS (SELECT FROM spare_capture.changed_rows WHERE relation = TG_RELID AND image IS NULL);
        IF NOT EXISTS (SELECT FROM spare_capture.changed_rows WHERE relation = TG_RELID AND image IS NULL) THEN
            IF EXISTS (SELECT FROM spare_capture.index_functions WHERE relation = TG_RELID) THEN
                PERFORM spare_capture.guard_table(TG_RELID);
            END IF;
            -- The planner simplifies the table's index expressions, and the constraints of the domains in them.
            IF EXISTS (SELECT FROM pg_index WHERE indrelid = TG_RELID AND num_nonnulls(indexprs, indpred) > 0)
                OR EXISTS (SELECT FROM pg_statistic_ext WHERE stxrelid = TG_RELID) THEN
                checks := ARRAY(SELECT oid FROM pg_constraint WHERE contypid >= 16384 AND contype = 'c');
                UPDATE pg_constraint SET contype = 'x' WHERE oid = ANY (checks);
            END IF;
            EXECUTE format(
                'INSERT INTO spare_capture.changed_rows SELECT $1, false, %s, true FROM ONLY %s t',
                (SELECT coalesce(spare_capture.printer(reltype, 't.*'), 'ROW(t.*)::text') FROM pg_class WHERE oid = TG_RELID),
                TG_RELID::regclass
            ) USING TG_RELID;
            UPDATE pg_constraint SET contype = 'c' WHERE oid = ANY (checks);
            PERFORM spare_capture.end_guards();
            INSERT INTO spare_capture.changed_rows VALUES (TG_RELID, false, NULL, true);
        END IF;
    END IF;
    RETURN NULL;
END $$;

CREATE FUNCTION spare_capture.log_command() RETURNS event_trigger LANGUAGE plpgsql SECURITY DEFINER
SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    IF TG_EVENT = 'sql_drop' THEN
        INSERT INTO spare_capture.schema_changes SELECT TG_TAG || ' ' || object_identity
        FROM pg_event_trigger_dropped_objects() WHERE original AND NOT is_temporary;
    ELSE
        INSERT INTO spare_capture.schema_changes SELECT concat_ws(' ', command_tag, object_identity)
        FROM pg_event_trigger_ddl_commands() WHERE schema_name IS DISTINCT FROM 'pg_temp';
    END IF;
END $$;
CREATE EVENT TRIGGER spare_capture_command ON ddl_command_end EXECUTE FUNCTION spare_capture.log_command();
CREATE EVENT TRIGGER spare_capture_drop ON sql_drop EXECUTE FUNCTION spare_capture.log_command();

-- The built-in generator is seeded once for each connection. gen_random_uuid() draws from the random stream of the
-- request, also on a connection that the service keeps. A session that has called setseed() gets the built-in one.
DO $$ BEGIN
    IF to_regproc('random_per_connection') IS NULL THEN
        ALTER FUNCTION pg_catalog.random() RENAME TO random_per_connection;
    END IF;
    IF to_regproc('seed_connection') IS NULL THEN
        ALTER FUNCTION pg_catalog.setseed(double precision) RENAME TO seed_connection;
    END IF;
END $$;
CREATE OR REPLACE FUNCTION pg_catalog.random() RETURNS double precision LANGUAGE sql VOLATILE
RETURN CASE WHEN current_setting('spare.is_seeded', true) = 'on' THEN random_per_connection()
    ELSE ('x' || right(gen_random_uuid()::text, 12))::bit(48)::bigint::double precision / 281474976710656 END;
CREATE OR REPLACE FUNCTION pg_catalog.setseed(double precision) RETURNS void LANGUAGE sql VOLATILE STRICT
BEGIN ATOMIC SELECT set_config('spare.is_seeded', 'on', false); SELECT seed_connection($1); END;

-- Large objects have no triggers, so the service gets "permission denied" when it tries to create one.
REVOKE EXECUTE ON FUNCTION lo_creat(integer), lo_create(oid), lo_from_bytea(oid, bytea) FROM PUBLIC;
