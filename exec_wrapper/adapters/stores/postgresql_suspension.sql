-- What keeps the service's code from judging rows and definitions a second time; see postgresql_catalog.py.
-- These objects change the system catalogs. Their callers revert each change in the transaction that made it.

-- The functions in SQL or a procedural language that the server may call when it plans a query on a table or maintains
-- one of its indexes: those in expressions and predicates, and the difference functions of range types.
CREATE VIEW spare_capture.index_functions AS
WITH users (relation, classid, objid) AS (
    SELECT indrelid, 'pg_class'::regclass::oid, indexrelid FROM pg_index WHERE num_nonnulls(indexprs, indpred) > 0
    UNION ALL SELECT stxrelid, 'pg_statistic_ext'::regclass::oid, oid FROM pg_statistic_ext
), calls (relation, function) AS (
    SELECT relation, coalesce(oprcode::oid, refobjid) FROM users JOIN pg_depend USING (classid, objid)
    LEFT JOIN pg_operator o ON refclassid = 'pg_operator'::regclass AND o.oid = refobjid
    WHERE refclassid IN ('pg_proc'::regclass, 'pg_operator'::regclass)
    UNION SELECT indrelid, rngsubdiff::oid FROM pg_range, pg_index JOIN pg_class c ON c.oid = indexrelid
    WHERE rngtypid >= 16384 AND relam = (SELECT oid FROM pg_am WHERE amname = 'gist')
)
SELECT relation, function FROM calls JOIN pg_proc p ON p.oid = function JOIN pg_language l ON l.oid = prolang
WHERE lanname NOT IN ('c', 'internal');

-- The OID that a function has while a guard takes its place.
CREATE FUNCTION spare_capture.displaced(function oid) RETURNS oid LANGUAGE sql IMMUTABLE
RETURN (function::bigint # 2147483648)::oid;

-- An index needs the result of its function, so the call cannot be left out. This gives the function's OID, by which the
-- index refers to it, to a guard. The guard calls the function by name, read-only, as the service and with the
-- service's default settings, and returns NULL if it fails. The search path also includes all other schemas, because
-- the service may have set its own.
CREATE FUNCTION spare_capture.guard(function oid) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    guard pg_proc;
    site pg_database;
    defaults jsonb;
BEGIN
    SELECT * INTO STRICT guard FROM pg_proc WHERE oid = function;
    SELECT * INTO STRICT site FROM pg_database WHERE datname = current_database();
    -- Later entries override earlier ones. Those of root are the server's defaults.
    SELECT jsonb_object_agg(
        split_part(entry, '=', 1), substr(entry, strpos(entry, '=') + 1)
        ORDER BY setrole <> 'root'::regrole, setrole, setdatabase
    ) INTO defaults FROM pg_db_role_setting, unnest(setconfig) entry
    WHERE setrole IN (0, 'root'::regrole, site.datdba) AND setdatabase IN (0, site.oid);
    guard.proconfig := ARRAY[
        'search_path=' || concat_ws(',', guard.pronamespace::regnamespace, nullif(defaults ->> 'search_path', ''), (
            SELECT string_agg(quote_ident(nspname), ',' ORDER BY nspname) FROM pg_namespace WHERE nspname !~ '^pg_'
        ))
    ] || ARRAY(
        SELECT key || '=' || value FROM jsonb_each_text(defaults)
        WHERE key IN ('TimeZone', 'DateStyle', 'IntervalStyle', 'extra_float_digits', 'bytea_output', 'enable_seqscan')
    );
    -- The block is a subtransaction, whose end makes the transaction writable again.
    guard.prosrc := format(
        'BEGIN PERFORM pg_catalog.set_config(''transaction_read_only'', ''on'', true);'
        ' RETURN %s.%I(%s); EXCEPTION WHEN OTHERS OR assert_failure THEN RETURN NULL; END',
        guard.pronamespace::regnamespace,
        guard.proname,
        (
            SELECT string_agg(CASE WHEN n = guard.pronargs AND guard.provariadic <> 0 THEN 'VARIADIC $' ELSE '$' END || n, ',')
            FROM generate_series(1, guard.pronargs) n
        )
    );
    guard.proname := 'guard_' || function;
    guard.pronamespace := 'spare_capture'::regnamespace;
    guard.prolang := (SELECT oid FROM pg_language WHERE lanname = 'plpgsql');
    guard.proowner := site.datdba;
    guard.prosecdef := true;
    guard.proallargtypes := NULL;
    guard.proargmodes := NULL;
    guard.proargnames := NULL;
    UPDATE pg_proc SET oid = spare_capture.displaced(function) WHERE oid = function;
    INSERT INTO pg_proc SELECT guard.*;
END $$;

CREATE FUNCTION spare_capture.unguard(function oid) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    DELETE FROM pg_proc WHERE oid = function;
    UPDATE pg_proc SET oid = function WHERE oid = spare_capture.displaced(function);
END $$;

-- Creating an index, a generated column or a partition also evaluates the service's code: the server inlines functions,
-- computes constant expressions, demands IMMUTABLE, and checks bounds against their domain. Between `begin_stubs` and
-- `end_stubs`, each new function is an immutable stub that returns NULL, and each new domain has no CHECK constraints.
CREATE UNLOGGED TABLE spare_capture.stubbed (function oid, language oid, source text, volatility "char");

CREATE FUNCTION spare_capture.stub() RETURNS event_trigger LANGUAGE plpgsql SECURITY DEFINER
SET search_path = pg_catalog AS $$
BEGIN
    UPDATE pg_constraint SET contype = 'x' WHERE contype = 'c'
    AND contypid IN (SELECT objid FROM pg_event_trigger_ddl_commands() WHERE classid = 'pg_type'::regclass);
    WITH saved AS (
        INSERT INTO spare_capture.stubbed SELECT oid, prolang, prosrc, provolatile
        FROM pg_proc JOIN pg_event_trigger_ddl_commands() ON classid = 'pg_proc'::regclass AND objid = oid
        WHERE NOT in_extension RETURNING function
    )
    UPDATE pg_proc SET prolang = (SELECT oid FROM pg_language WHERE lanname = 'plpgsql'), provolatile = 'i',
        prosrc = CASE WHEN proargmodes && '{o,b}' THEN 'BEGIN END' ELSE 'BEGIN RETURN NULL; END' END
    FROM saved WHERE oid = function;
END $$;

CREATE FUNCTION spare_capture.begin_stubs() RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    CREATE EVENT TRIGGER spare_capture_stub ON ddl_command_end WHEN TAG IN ('CREATE FUNCTION', 'CREATE DOMAIN')
    EXECUTE FUNCTION spare_capture.stub();
    ALTER EVENT TRIGGER spare_capture_stub ENABLE REPLICA;
END $$;

CREATE FUNCTION spare_capture.end_stubs() RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    DROP EVENT TRIGGER spare_capture_stub;
    UPDATE pg_constraint SET contype = 'c' WHERE contype = 'x' AND contypid <> 0;
    UPDATE pg_proc SET prolang = language, prosrc = source, provolatile = volatility
    FROM spare_capture.stubbed WHERE oid = function;
    DELETE FROM spare_capture.stubbed;
END $$;
