-- How a copy computes the entries of indexes that call the service's functions; see postgresql_indexes.py.

CREATE TABLE spare_capture.guarded (function oid, owner oid, is_definer boolean, settings text[], privileges aclitem[]);

-- Until `end_guards` in the same transaction, these functions run as the table's owner, as they do in REINDEX, and with
-- that role's default settings. The search path also includes all other schemas, because the service may have set its
-- own. A function keeps its own settings and SECURITY DEFINER. Those of earlier tables follow, since they may be called.
CREATE FUNCTION spare_capture.guard_table(source oid) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    actor oid := (SELECT relowner FROM pg_class WHERE oid = source);
    defaults jsonb;
BEGIN
    INSERT INTO spare_capture.guarded SELECT oid, proowner, prosecdef, proconfig, proacl FROM pg_proc WHERE oid = ANY (ARRAY(
        WITH RECURSIVE called AS (
            SELECT function FROM spare_capture.index_functions WHERE relation = source
            -- Default arguments are computed by the caller, and are no dependencies of the index.
            UNION SELECT p.oid FROM called JOIN pg_proc caller ON caller.oid = function,
                regexp_matches(caller.proargdefaults::text, ' :(?:op)?funcid ([0-9]+) ', 'g') id
            JOIN pg_proc p ON p.oid = id[1]::oid JOIN pg_language l ON l.oid = p.prolang
            WHERE p.oid >= 16384 AND lanname NOT IN ('c', 'internal')
        ) TABLE called EXCEPT SELECT function FROM spare_capture.guarded
    ));
    -- Later entries override earlier ones. Those of root are the server's defaults.
    SELECT jsonb_object_agg(
        split_part(entry, '=', 1), substr(entry, strpos(entry, '=') + 1)
        ORDER BY setrole <> 'root'::regrole, setrole, setdatabase
    ) INTO defaults FROM pg_db_role_setting, unnest(setconfig) entry WHERE setrole IN (0, 'root'::regrole, actor)
    AND setdatabase IN (0, (SELECT oid FROM pg_database WHERE datname = current_database()));
    UPDATE pg_proc SET (proowner, prosecdef, proconfig, proacl) = (runner, true, config, NULL) FROM (
        SELECT function, CASE WHEN is_definer THEN owner ELSE actor END, ARRAY[
            'search_path=' || concat_ws(',', pronamespace::regnamespace, nullif(defaults ->> 'search_path', ''), (
                SELECT string_agg(quote_ident(nspname), ',' ORDER BY nspowner <> actor, nspname) FROM pg_namespace
                WHERE nspname !~ '^pg_' AND nspname <> 'spare_capture'
            ))
        ] || ARRAY(
            SELECT key || '=' || value FROM jsonb_each_text(defaults)
            WHERE key IN ('TimeZone', 'DateStyle', 'IntervalStyle', 'extra_float_digits', 'bytea_output', 'enable_seqscan')
        ) || settings FROM spare_capture.guarded JOIN pg_proc ON oid = function
    ) wanted (function, runner, config) WHERE oid = function AND (proowner, proconfig) IS DISTINCT FROM (runner, config);
END $$;

CREATE FUNCTION spare_capture.end_guards() RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    WITH saved AS (DELETE FROM spare_capture.guarded RETURNING *)
    UPDATE pg_proc SET (proowner, prosecdef, proconfig, proacl) = (owner, is_definer, settings, privileges)
    FROM saved WHERE oid = function;
END $$;

-- The indexes that lack rows on this replica. They are invalid here, but valid in the replicated state.
CREATE TABLE spare_capture.incomplete_indexes (index oid PRIMARY KEY, file oid);

-- An index is complete again once it has a new file. The update of `pg_class` discards the plans that use the table.
CREATE FUNCTION spare_capture.settle_indexes() RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    IF NOT EXISTS (TABLE spare_capture.incomplete_indexes) THEN RETURN; END IF;
    WITH switched AS (
        UPDATE pg_index SET indisvalid = NOT indisvalid FROM spare_capture.incomplete_indexes
        WHERE indexrelid = index AND indisvalid = (file = pg_relation_filenode(index)) RETURNING indrelid
    ) UPDATE pg_class SET relname = relname WHERE oid IN (TABLE switched);
    DELETE FROM spare_capture.incomplete_indexes WHERE file IS DISTINCT FROM pg_relation_filenode(index);
END $$;
