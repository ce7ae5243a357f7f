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

-- An OID that no object or file has.
CREATE FUNCTION spare_capture.displaced(function oid) RETURNS oid LANGUAGE sql IMMUTABLE
RETURN (function::bigint # 2147483648)::oid;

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
