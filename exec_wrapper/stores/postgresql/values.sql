-- The exact text of a value. The server prints the same text for some values that differ: it drops the declaration of
-- an XML document, the sign and payload of a NaN, and parentheses of a `tsquery`. These functions print a text from which
-- the ordinary input function restores the value. Where the server's own text does that, they return the same.
--
-- A value without such a text gets a trailing space. Its text then does not read back, and the store refuses the row.
-- The callers set the search path.

CREATE FUNCTION spare_capture.print_xml(value xml) RETURNS text IMMUTABLE RETURN value::text;

-- The binary form ends with the floating-point numbers, in the order of the text.
CREATE FUNCTION spare_capture.print_numbers(printed text, sent bytea) RETURNS text LANGUAGE plpgsql IMMUTABLE STRICT AS $$
DECLARE
    size int := least(length(sent), 8);
    quiet bigint := 1::bigint << CASE size WHEN 8 THEN 51 ELSE 22 END;
    sign bigint := 1::bigint << 8 * size - 1;
    infinite bigint := CASE size WHEN 8 THEN 2047 ELSE 255 END * 2 * quiet;
    spelled text[] := '{}';
    bits bigint;
BEGIN
    IF strpos(printed, 'NaN') = 0 THEN RETURN printed; END IF;
    FOR start IN 1 + length(sent) % size .. length(sent) BY size LOOP
        bits := ('x' || lpad(encode(substr(sent, start, size), 'hex'), 16, '0'))::bit(64)::bigint;
        CONTINUE WHEN bits & ~sign <= infinite;
        spelled := spelled || concat(CASE WHEN bits & sign <> 0 THEN '-' END, 'NaN',
            '(0x' || to_hex(nullif(bits & (quiet - 1), 0)) || ')', CASE WHEN bits & quiet = 0 THEN ' ' END);
    END LOOP;
    RETURN format(replace(printed, 'NaN', '%s'), VARIADIC spelled);
END $$;

-- The binary form lists each operator before its right and its left operand.
CREATE FUNCTION spare_capture.print_tsquery(value tsquery) RETURNS text LANGUAGE plpgsql IMMUTABLE STRICT
SET client_min_messages = error SET client_encoding = UTF8 AS $$
DECLARE
    sent bytea := tsquerysend(value);
    words text[] := ARRAY(SELECT (regexp_matches(value::text, $word$'(?:[^']|'')*'(?::[*A-D]+)?$word$, 'g'))[1]);
    items text[] := '{}';
    stack text[] := '{}';
    at int := 4; top int := 0; used int := 0;
    item text;
BEGIN
    IF tsquerysend(value::text::tsquery) = sent THEN RETURN value::text; END IF;
    WHILE at < length(sent) LOOP
        IF get_byte(sent, at) = 1 THEN
            item := 'word';
            at := at + 3 + position(decode('00', 'hex') IN substr(sent, at + 4, 2048));
        ELSIF get_byte(sent, at + 1) = 4 THEN
            item := format('<%s>', 256 * get_byte(sent, at + 2) + get_byte(sent, at + 3));
            at := at + 4;
        ELSE
            item := substr('!&|', get_byte(sent, at + 1), 1);
            at := at + 2;
        END IF;
        items := item || items;
    END LOOP;
    FOREACH item IN ARRAY items LOOP
        CASE item
        WHEN 'word' THEN
            top := top + 1;
            used := used + 1;
            stack[top] := words[used];
        WHEN '!' THEN
            stack[top] := format('!( %s )', stack[top]);
        ELSE
            top := top - 1;
            stack[top] := format('( %s %s %s )', stack[top], item, stack[top + 1]);
        END CASE;
    END LOOP;
    RETURN stack[1];
END $$;

CREATE FUNCTION spare_capture.print_checked(value anyelement) RETURNS text LANGUAGE plpgsql STABLE STRICT AS $$
DECLARE restored value%TYPE;
BEGIN
    restored := concat(value);
    RETURN concat(value, CASE WHEN NOT record_image_eq(ROW(restored), ROW(value)) THEN ' ' END);
EXCEPTION WHEN syntax_error OR data_exception THEN
    RETURN concat(value, ' ');
END $$;

CREATE FUNCTION spare_capture.print_array(value anyarray, elements text[], delimiter text) RETURNS text
LANGUAGE plpgsql STABLE STRICT AS $$
BEGIN
    IF cardinality(value) = 0 THEN RETURN '{}'; END IF;
    RETURN format((
        SELECT replace(array_fill('%s'::text, array_agg(array_length(value, n)), array_agg(array_lower(value, n)))::text,
            ',', delimiter) FROM generate_series(1, array_ndims(value)) n
    ), VARIADIC ARRAY(
        SELECT CASE WHEN element ~* (E'^(null)?$|["\\\\{} \\t-\\r' || delimiter || ']')
            THEN '"' || regexp_replace(element, E'["\\\\]', E'\\\\\\&', 'g') || '"' ELSE coalesce(element, 'NULL') END
        FROM unnest(elements) element
    ));
END $$;

CREATE FUNCTION spare_capture.print_range(printed text, bounds text[]) RETURNS text STABLE
RETURN CASE WHEN printed IN ('', 'empty') THEN nullif(printed, '') ELSE left(printed, 1) || (
    SELECT string_agg(CASE WHEN bound ~ E'^$|[]["\\\\(), \\t-\\r]'
        THEN '"' || regexp_replace(bound, E'["\\\\]', E'\\&\\&', 'g') || '"' ELSE coalesce(bound, '') END, ',')
    FROM unnest(bounds) bound
) || right(printed, 1) END;

-- What the server's text of a value contains whenever a result of `printer` would print another.
CREATE FUNCTION spare_capture.symptom(printer text) RETURNS text IMMUTABLE STRICT
RETURN CASE WHEN printer ~ 'print_(xml|tsquery|checked)' THEN '' ELSE 'NaN' END;

-- Returns SQL for the exact text of the expression `value`, or NULL if the server's own text of the type is exact.
CREATE FUNCTION spare_capture.printer(type oid, value text) RETURNS text LANGUAGE plpgsql STABLE AS $$
DECLARE t pg_type; part oid; printer text;
BEGIN
    SELECT * INTO STRICT t FROM pg_type WHERE oid = type;
    IF t.typtype = 'd' THEN
        RETURN spare_capture.printer(t.typbasetype, value);
    ELSIF t.typtype = 'c' THEN
        RETURN (
            SELECT format('CASE num_nulls(%s) WHEN 0 THEN ROW(%s)::text END',
                value, string_agg(coalesce(exact, field), ',' ORDER BY attnum))
            FROM (SELECT * FROM pg_attribute WHERE attrelid = t.typrelid AND attnum > 0 AND NOT attisdropped OFFSET 0) a,
                format('(%s).%I', value, attname) field, spare_capture.printer(atttypid, field) exact
            HAVING count(exact) > 0
        );
    ELSIF t.typtype = 'r' THEN
        part := (SELECT rngsubtype FROM pg_range WHERE rngtypid = type);
        RETURN format('spare_capture.print_range(concat(%s), ARRAY[', value)
            || spare_capture.printer(part, format('lower(%s)', value)) || ','
            || spare_capture.printer(part, format('upper(%s)', value)) || '])';
    ELSIF t.typtype = 'm' OR t.typoutput = 'array_out'::regproc THEN
        part := coalesce((SELECT rngtypid FROM pg_range WHERE rngmultitypid = type), t.typelem);
        printer := 'ARRAY(SELECT ' || spare_capture.printer(part, 's.e') || format(' FROM (SELECT unnest(%s) e) s)', value);
        IF printer IS NULL THEN RETURN NULL; END IF;
        RETURN format(
            'CASE WHEN num_nulls(%1$s) = 1 THEN NULL WHEN strpos(concat(%1$s), %2$L) = 0 THEN concat(%1$s) ELSE %3$s END',
            value, spare_capture.symptom(printer), CASE t.typtype
                WHEN 'm' THEN format($f$'{' || array_to_string(%s, ',') || '}'$f$, printer)
                ELSE format('spare_capture.print_array(%s, %s, %L)', value, printer, t.typdelim) END);
    END IF;
    RETURN format(CASE
        WHEN t.typtype <> 'b' THEN NULL
        WHEN t.typname IN ('xml', 'tsquery') THEN 'spare_capture.print_' || t.typname || '(%s)'
        WHEN t.typname IN ('jsonpath', 'seg') THEN 'spare_capture.print_checked(%s)'
        WHEN t.typname IN ('float4', 'float8')
            THEN $f$CASE %1$s WHEN 'NaN' THEN spare_capture.print_numbers('NaN', %2$s(%1$s)) ELSE %1$s::text END$f$
        WHEN (t.typcategory = 'G' AND type < 16384 OR t.typname = 'cube') AND t.typsend <> 0
            THEN 'spare_capture.print_numbers(concat(%1$s), %2$s(%1$s))'
    END, format('%s::%s', value, type::regtype), t.typsend);
END $$;

-- The tables that need a printer, as of the latest schema change. The triggers look here to save time.
CREATE TABLE spare_capture.symptoms (relation oid PRIMARY KEY, symptom text);

-- `record_out` is called by name because a table's owner may define a cast from its row type to text.
CREATE FUNCTION spare_capture.print_row(source oid, value anyelement) RETURNS text LANGUAGE plpgsql STABLE AS $$
DECLARE image text := textin(record_out(value));
BEGIN
    IF EXISTS (SELECT FROM spare_capture.symptoms WHERE relation = source AND strpos(image, symptom) > 0) THEN
        EXECUTE 'SELECT ' || coalesce(spare_capture.printer(pg_typeof(value), '$1'), '$2') INTO image USING value, image;
    END IF;
    RETURN image;
END $$;

-- FETCH can limit only the number of rows. This ends with the row that reaches `size` bytes.
CREATE FUNCTION spare_capture.fetch_bytes(source refcursor, size bigint) RETURNS SETOF text LANGUAGE plpgsql AS $$
DECLARE image text;
BEGIN
    WHILE size > 0 LOOP
        FETCH source INTO image;
        EXIT WHEN NOT FOUND;
        size := size - octet_length(image) - 32;
        RETURN NEXT image;
    END LOOP;
END $$;

-- A large row is sent in pieces, because the driver and the server keep many copies of a statement's text.
CREATE UNLOGGED TABLE spare_capture.pieces (row_index int, start int, data bytea);
ALTER TABLE spare_capture.pieces ALTER data SET STORAGE EXTERNAL;

-- The statement that calls this may run as a table's owner; see preload/confinement.c.
CREATE FUNCTION spare_capture.join_pieces(model anyelement) RETURNS SETOF anyelement LANGUAGE plpgsql STABLE
SECURITY DEFINER {text_settings} AS $$
DECLARE places tid[];
BEGIN
    FOR places IN SELECT array_agg(ctid ORDER BY start) FROM spare_capture.pieces GROUP BY row_index ORDER BY row_index LOOP
        RETURN NEXT (
            SELECT record_in(textout(convert_from(string_agg(data, '' ORDER BY start), 'UTF8')), pg_typeof(model), -1)
            FROM spare_capture.pieces WHERE ctid = ANY (places)
        );
    END LOOP;
END $$;
REVOKE ALL ON FUNCTION spare_capture.join_pieces FROM PUBLIC;
