-- Functions whose input the proxy adds to a step on demand; see docs/internals/rules/postgresql.md, T13.

-- The inputs follow the first line of the context, which lists them, and which alone is open to clients. The result
-- is null for a management command.
CREATE FUNCTION spare_capture.input(kind text) RETURNS text LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE context jsonb := spare_context(); line int := 1 + strpos(context ->> 'inputs', kind);
BEGIN
    IF line > 1 THEN
        RETURN split_part(
            pg_read_file(current_setting('unix_socket_directories') || '/context-' || real_pg_backend_pid()), E'\n', line);
    ELSIF context ? 'version' THEN
        RAISE INFO '%', kind USING ERRCODE = '55SP2';
        PERFORM pg_sleep('infinity');  -- until the adapter ends the step
    ELSIF kind = 'A' THEN
        RAISE feature_not_supported USING MESSAGE = 'this proxy cannot show or end its sessions; upgrade it';
    END IF;
    RETURN NULL;
END $$;

-- ── For preload/activity.c, which passes the current role and a process id, or -1. ──

CREATE FUNCTION spare_capture.channels(oid, int) RETURNS SETOF text LANGUAGE sql SET search_path = pg_catalog, pg_temp
AS $$ SELECT jsonb_array_elements_text(spare_capture.input('C')::jsonb) $$;

-- The columns depend on the server's version.
DO $$ BEGIN
    EXECUTE (
        SELECT format('CREATE TYPE spare_capture.activity AS (%s)', string_agg(format('%I %s', name, type::regtype), ', '))
        FROM pg_proc, unnest(proargnames, proallargtypes, proargmodes) columns (name, type, mode)
        WHERE proname = 'pg_stat_get_activity' AND mode = 'o'
    );
END $$;

CREATE FUNCTION spare_capture.activity(viewer oid, process int) RETURNS SETOF spare_capture.activity LANGUAGE sql
SET search_path = pg_catalog, pg_temp AS $$
    SELECT shown.* FROM jsonb_array_elements(spare_capture.input('A')::jsonb) one,
        jsonb_populate_record(NULL::spare_capture.activity, '{"datid": 5}' || CASE
            WHEN pg_has_role(viewer, (one ->> 'usesysid')::oid, 'USAGE') OR pg_has_role(viewer, 'pg_read_all_stats', 'USAGE')
            THEN one || '{"backend_type": "client backend", "gss_auth": false, "gss_enc": false}'
            ELSE jsonb_build_object('pid', one -> 'pid', 'usesysid', one -> 'usesysid',
                'application_name', one -> 'application_name', 'query', '<insufficient privilege>')
        END) shown
    WHERE process IN (-1, (one ->> 'pid')::int)
$$;

CREATE FUNCTION spare_capture.signal_target(sender oid, process int) RETURNS text LANGUAGE plpgsql
SET search_path = pg_catalog, pg_temp AS $$
DECLARE owner oid := (SELECT usesysid FROM spare_capture.activity(sender, process) WHERE pid = process);
BEGIN
    RETURN CASE
        WHEN owner IS NULL THEN 'unknown'
        WHEN NOT pg_has_role(sender, owner, 'USAGE') AND NOT pg_has_role(sender, 'pg_signal_backend', 'USAGE') THEN 'denied'
        WHEN process = pg_backend_pid() THEN 'self'
        ELSE 'other'
    END;
END $$;

-- ── Sizes, as ",OID:bytes" for a main fork, and as ",OID_fsm:bytes" and so on. The database has the OID 0. ──

-- The built-in functions would wait for the locks of open transactions.
CREATE FUNCTION spare_capture.measure() RETURNS text LANGUAGE sql SET search_path = pg_catalog, pg_temp AS $$
    WITH files AS (
        SELECT directory || substring(name, '^\d+') path, substring(name, '_[a-z]+') fork,
            sum((pg_stat_file(directory || name, true)).size) size
        FROM unnest('{base/5/, global/}'::text[]) directory, pg_ls_dir(directory) name GROUP BY 1, 2
    )
    SELECT ',0:' || (SELECT sum(size) FROM files WHERE path ^@ 'base') || string_agg(format(',%s%s:%s', oid, fork, coalesce(size, 0)), '')
    FROM pg_class LEFT JOIN files ON path = pg_relation_filepath(oid)
$$;

CREATE FUNCTION pg_catalog.spare_size(kind text, object oid, fork text = 'main') RETURNS bigint STRICT LANGUAGE plpgsql
SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    sizes text := spare_capture.input('S');
    toast oid := (SELECT nullif(reltoastrelid, 0) FROM pg_class WHERE oid = object);
    forks text[] := '{main, fsm, vm, init}';
    parts oid[] := CASE WHEN kind <> 'indexes' THEN ARRAY[object] END;
BEGIN
    IF fork <> ALL (forks) THEN RAISE invalid_parameter_value USING MESSAGE = 'invalid fork name'; END IF;
    IF kind = 'database' THEN RETURN CASE object WHEN 5 THEN substring(sizes, '^,0:(\d+)') END; END IF;
    IF coalesce(strpos(sizes, format(',%s:', object)), 0) <= 1 THEN RETURN NULL; END IF;
    IF kind IN ('table', 'total_relation') THEN
        parts := parts || toast || ARRAY(SELECT indexrelid FROM pg_index WHERE indrelid = toast);
    END IF;
    IF kind IN ('indexes', 'total_relation') THEN
        parts := parts || ARRAY(SELECT indexrelid FROM pg_index WHERE indrelid = object);
    END IF;
    RETURN (
        SELECT coalesce(sum(nullif(split_part(split_part(sizes, key, 2), ',', 1), '')::bigint), 0)
        FROM unnest(parts) part, unnest(forks) name, format(',%s%s:', part, '_' || nullif(name, 'main')) key
        WHERE kind <> 'relation' OR name = fork
    );
END $$;
