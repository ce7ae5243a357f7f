-- Makes the system catalogs equal on all replicas after a client has changed them.

-- Gives each table a hidden trigger, which has the table's own OID. `changed` has all relations whose catalog rows have
-- changed since the previous call. Without it, every relation is examined. Returns whether a row was written.
CREATE FUNCTION spare_capture.normalize(changed oid[] = NULL) RETURNS boolean LANGUAGE plpgsql
SET enable_seqscan = off SET enable_bitmapscan = off SET enable_hashjoin = off SET enable_mergejoin = off AS $$
DECLARE unfinished regclass; relation record;
BEGIN
    PERFORM spare_capture.settle_indexes();
    IF changed IS NULL THEN
        changed := ARRAY(SELECT oid FROM pg_class WHERE oid >= 1000000000 UNION SELECT oid FROM pg_trigger WHERE oid = tgrelid);
    END IF;
    FOR unfinished IN SELECT indexrelid FROM pg_index WHERE indexrelid = ANY (changed) AND NOT indisvalid LOOP
        PERFORM FROM pg_class WHERE oid = unfinished AND relkind = 'i'
            AND oid NOT IN (SELECT index FROM spare_capture.incomplete_indexes);
        IF FOUND THEN EXECUTE 'DROP INDEX ' || unfinished; END IF;
    END LOOP;
    -- OFFSET keeps the planner from reading a whole catalog into a hash table.
    FOR relation IN
        SELECT id, relkind, relhasindex, relhastriggers, relhasrules, relhassubclass,
            (SELECT tgfoid FROM pg_trigger WHERE oid = id AND tgrelid = id) logger,
            CASE WHEN relkind IN ('r', 'm') THEN 7001 + EXISTS (
                SELECT FROM pg_attribute WHERE attrelid = id AND attnum > 0 AND NOT attisdropped AND atttypid
                    <> ALL ('{bool, int2, int4, int8, numeric, text, varchar, bpchar, uuid, json, jsonb}'::regtype[]) OFFSET 0
            )::int END::oid wanted_logger,
            EXISTS (SELECT FROM pg_index WHERE indrelid = id OFFSET 0) i,
            relkind IN ('r', 'm') OR EXISTS (SELECT FROM pg_trigger WHERE tgrelid = id OFFSET 0) t,
            EXISTS (SELECT FROM pg_rewrite WHERE ev_class = id OFFSET 0) r,
            EXISTS (SELECT FROM pg_inherits WHERE inhparent = id OFFSET 0) s
        FROM unnest(changed) id LEFT JOIN pg_class ON oid = id ORDER BY id
    LOOP
        -- The trigger does not depend on its table, because the server refuses to drop one from a materialized view.
        IF relation.relkind IS NULL AND relation.logger IS NOT NULL THEN
            DELETE FROM pg_trigger WHERE oid = relation.id;
        ELSIF relation.logger IS NULL AND relation.wanted_logger IS NOT NULL THEN
            INSERT INTO pg_trigger VALUES (relation.id, relation.id, 0, 'spare_capture', relation.wanted_logger,
                29, 'O', true, 0, 0, 0, false, false, 0, '', '');
        ELSIF relation.logger <> relation.wanted_logger THEN
            UPDATE pg_trigger SET tgfoid = relation.wanted_logger WHERE oid = relation.id;
        END IF;
        -- The server clears these hints only when it vacuums, and sets the first even in a transaction that rolls back.
        -- The update also makes other connections load the trigger.
        IF relation.logger IS DISTINCT FROM relation.wanted_logger OR (relation.i, relation.t, relation.r, relation.s)
            <> (relation.relhasindex, relation.relhastriggers, relation.relhasrules, relation.relhassubclass)
        THEN
            UPDATE pg_class SET (relhasindex, relhastriggers, relhasrules, relhassubclass)
                = (relation.i, relation.t, relation.r, relation.s) WHERE oid = relation.id;
        END IF;
    END LOOP;
    RETURN pg_current_xact_id_if_assigned() IS NOT NULL;
END $$;

-- From 15.20 on, the server marks a new column with its position in the WAL, as a version that composite values repeat.
-- This replaces it with an agreed number that is below every such position, and above the table's earlier versions.
CREATE FUNCTION spare_capture.agree_on_versions() RETURNS event_trigger LANGUAGE plpgsql SECURITY DEFINER
SET search_path = pg_catalog, pg_temp SET enable_seqscan = off SET enable_tidscan = on
SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    drawn int := 1 + floor(random() * 500000);
    written tid[] := string_to_array(pg_current_logfile(), ' ');  -- see `written_columns` in preload/catalogs.c
BEGIN
    UPDATE pg_attribute a SET attoptions = regexp_replace(attoptions::text, 'pg_attver=\d+', 'pg_attver=' || coalesce((
        SELECT max(substring(attoptions::text, 'pg_attver=(\d{1,6})\M')::int) + 1 + drawn % 200
        FROM pg_attribute WHERE attrelid = a.attrelid
    ), drawn))::text[] WHERE ctid = ANY (written) AND attrelid::bigint >= 1000000000 AND attoptions::text ~ 'pg_attver=\d{7}';
END $$;
