-- Temporary objects. A session that creates one gets the schema pg_temp_OID, which is part of the replicated state.
-- Each connection that serves the session takes it as its temporary schema; see preload/temporary.c. The proxy has
-- the schema dropped when the session ends.

-- The shim calls this around a statement, so no other session ever sees the schema or its tables disguised.
CREATE FUNCTION spare_capture.adjust_temporary(action text, schema oid) RETURNS void LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    CASE action
    WHEN 'create' THEN
        INSERT INTO pg_namespace VALUES (schema, 'pg_temp_' || schema, 10);
    -- The server creates an unlogged table only in a schema whose name does not start with "pg_temp_".
    WHEN 'hide schema', 'show schema' THEN
        UPDATE pg_namespace SET nspname = concat('pg_temp', CASE action WHEN 'show schema' THEN '_' END, oid)
        WHERE oid = schema;
    -- A view is temporary if one of its tables is. `relispopulated` tells these from those with ON COMMIT DROP.
    WHEN 'show tables' THEN
        UPDATE pg_class SET relpersistence = 't', relispopulated = false
        WHERE relnamespace = schema AND relpersistence = 'u' AND relkind IN ('r', 'p', 'S');
    WHEN 'hide tables' THEN
        UPDATE pg_class SET relpersistence = 'u', relispopulated = true
        WHERE relnamespace = schema AND NOT relispopulated AND relkind IN ('r', 'p', 'S');
    END CASE;
END $$;

-- The server does not know that these tables are temporary. The end of the session would drop what depends on them.
CREATE FUNCTION spare_capture.keep_temporary_apart() RETURNS event_trigger LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp AS $$
DECLARE own oid := pg_my_temp_schema();
BEGIN
    IF own < 1000000000 THEN RETURN; END IF;
    PERFORM spare_fail(code, reason) FROM (
        SELECT inhrelid, inhparent, '0A000', 'inheritance between temporary and permanent tables is not supported'
        FROM pg_inherits
        UNION ALL SELECT conrelid, confrelid, '42P16', 'constraints on temporary tables may reference only temporary tables'
        FROM pg_constraint WHERE contype = 'f'
        UNION ALL SELECT ev_class, refobjid, '0A000', 'materialized views must not use temporary tables or views'
        FROM pg_rewrite r JOIN pg_depend ON (classid, objid, refclassid) = (r.tableoid, r.oid, 'pg_class'::regclass)
        WHERE ev_class IN (SELECT oid FROM pg_class WHERE relkind = 'm' AND relnamespace <> own)
    ) links (source, target, code, reason), pg_class s, pg_class t
    WHERE s.oid = source AND t.oid = target AND s.relpersistence <> 't'
        AND (s.relnamespace = own) <> (t.relnamespace = own) LIMIT 1;
    PERFORM spare_fail('0A000', 'a temporary table cannot be logged') FROM pg_class
    WHERE relnamespace = own AND relpersistence = 'p' AND relkind IN ('r', 'S') LIMIT 1;
    -- Passive replicas maintain an index without the session, and so could not call the function.
    PERFORM spare_fail('0A000', 'an index cannot use a temporary function or operator')
    FROM pg_depend uses JOIN pg_index ON (uses.classid, uses.objid) = ('pg_class'::regclass, indexrelid)
    JOIN pg_depend place ON (place.classid, place.objid) = (uses.refclassid, uses.refobjid)
    WHERE (place.refclassid, place.refobjid) = ('pg_namespace'::regclass, own)
        AND place.classid IN ('pg_proc'::regclass, 'pg_operator'::regclass) LIMIT 1;
END $$;
CREATE EVENT TRIGGER spare_keep_temporary_apart ON ddl_command_end EXECUTE FUNCTION spare_capture.keep_temporary_apart();

CREATE PROCEDURE spare_capture.drop_temporary(own oid) LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp SET client_min_messages = error AS $$
BEGIN
    -- Dropping a member of an extension would drop the extension too, and all that uses it.
    DELETE FROM pg_depend WHERE deptype = 'e' AND objid >= 1000000000
        AND (pg_identify_object(classid, objid, 0)).schema = 'pg_temp_' || own;
    EXECUTE format('DROP SCHEMA IF EXISTS %I CASCADE', 'pg_temp_' || own);
END $$;

-- After a commit, drops what only this connection could use, and the schema if it is empty; see `Backend.call`.
-- Returns the schema that remains, or 0, and whether an object was dropped.
CREATE FUNCTION pg_catalog.spare_settle_temporary(unused text) RETURNS text LANGUAGE plpgsql SECURITY DEFINER
SET search_path = pg_catalog, pg_temp SET client_min_messages = error AS $$
DECLARE own oid := pg_my_temp_schema(); has_dropped boolean := false; statement text;
BEGIN
    FOR statement IN
        SELECT format('DROP TABLE IF EXISTS %s CASCADE', oid::regclass) FROM pg_class
        WHERE relnamespace = own AND relpersistence = 't' AND relkind IN ('r', 'p') AND own >= 1000000000
        UNION SELECT 'DISCARD TEMP' FROM pg_depend WHERE refclassid = 2615 AND refobjid = own AND own < 1000000000
    LOOP
        EXECUTE statement;
        has_dropped := true;
    END LOOP;
    IF NOT EXISTS (SELECT FROM pg_depend WHERE refclassid = 2615 AND refobjid = own) THEN
        CALL spare_capture.drop_temporary(own);
        own := 0;
    END IF;
    RETURN spare_encode(jsonb_build_array(own::bigint, has_dropped));
END $$;
