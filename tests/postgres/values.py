"""Awkward values of every built-in type that a column can have.

A key is a name in `pg_type`, and `pg_catalog."NAME"` is the type in SQL. A value is an SQL expression that `typed`
casts to it. The expressions assume the default settings.
"""


def _quoted(*texts: str) -> list[str]:
    return ["'" + text.replace("'", "''") + "'" for text in texts]


def typed(name: str, expression: str) -> str:
    return f'({expression})::pg_catalog."{name}"'


_TEXTS = _quoted(
    "", " a ", "NULL", "NaN", 'it\'s "a" \\ (b,c) {d;e} %s', "\t\r\n\x01\x0b\x7f", "ü€😀e\u0301\u2003", "\\."
)
_FLOATS = _quoted("0", "-0", "0.1", "Infinity", "-Infinity", "NaN", "-NaN", "NaN(0x1)")
_DAYS = _quoted("infinity", "-infinity", "4714-11-24 BC", "0001-02-03", "0001-12-31 BC", "2000-02-29")
_INSTANTS = _DAYS + _quoted("294276-12-31 23:59:59.999999", "1883-11-18 12:00:00.000001", "2021-10-31 02:30+02")
_JSON = _quoted("null", ' {"b": 1, "a": [1.10, -0, 1e3], "b": 2} ', r'"\ud83d\ude00 \" \\"', "[" * 50 + "]" * 50)
_SNAPSHOTS = _quoted("1:1:", "10:20:10,14,15", "4294967299:9223372036854775807:")
_RANGES = {
    "int4": ("[-2147483648,2147483647)", "(1,2]"),
    "int8": ("[-9223372036854775808,9223372036854775807)",),
    "num": ("[1.0,1.00]", "(-Infinity,NaN]"),
    "date": ("[-infinity,infinity]", '["0001-02-03 BC",2000-02-03]'),
    "ts": ("(-infinity,infinity)", '["2000-02-03 04:05:06.000007",)'),
    "tstz": ('(,"1800-02-03 04:05:06+05:45"]',),
}

VALUES: dict[str, list[str]] = {
    "aclitem": _quoted("=r/pg_monitor", "pg_monitor=a*r*w/pg_monitor", "pg_monitor=/pg_monitor"),
    "bit": ["B''", "B'0'", "B'100000001'"],
    "bool": ["true", "false"],
    "box": _quoted("(1,2),(-0,0.1)", "(Infinity,1e308),(5e-324,-Infinity)", "(-NaN,NaN),(0,0)"),
    "bpchar": _TEXTS,
    "bytea": _quoted("", r"\x00", r"\x5c27220aff80"),
    "char": [*_quoted("", " ", "\\", '"', ","), "-128", "-1"],
    "cid": _quoted("0", "4294967295"),
    "cidr": _quoted("0.0.0.0/0", "192.0.2.1/32", "::ffff:192.0.2.0/120"),
    "circle": _quoted("<(-0,0.1),0>", "<(1,2),Infinity>", "<(NaN,1),-NaN>"),
    "date": [*_DAYS, "'5874897-12-31'"],
    "float4": _FLOATS + _quoted("1e-45", "3.4028235e38", "7.038531e-26", "16777217"),
    "float8": [*_FLOATS, *_quoted("5e-324", "1.7976931348623157e308", "0.30000000000000004"), "'inf'::float8 * 0"],
    "inet": _quoted("192.0.2.1", "192.0.2.1/0", "::", "::192.0.2.1", "2001:db8::1/127"),
    "int2": ["-32768", "32767"],
    "int2vector": _quoted("", "-32768 0 32767"),
    "int4": ["-2147483648", "2147483647"],
    "int8": ["-9223372036854775808", "9223372036854775807"],
    "interval": _quoted("0", "1 mon -30 days", "-1 day +24:00", "-1 year -2 days -0.000001 sec", "178956970 years"),
    "json": _JSON + _quoted(r'"\u0000"', "1e999999"),
    "jsonb": _JSON,
    "jsonpath": _quoted("$", 'strict $."a b"[last] ? (@ like_regex "^\\\\d" flag "i")', "1 - (2 - $x)", "$.**{2}"),
    "line": _quoted("{1,-0,0.1}", "[(0,0),(3,1)]", "{NaN,1,-NaN}"),
    "lseg": _quoted("[(0,-0),(0.1,1e308)]", "[(NaN,1),(-NaN,Infinity)]"),
    "macaddr": _quoted("00:00:00:00:00:00", "ff:ff:ff:ff:ff:ff"),
    "macaddr8": _quoted("00:00:5e:00:53:01", "ff:ff:ff:ff:ff:ff:ff:ff"),
    "money": _quoted("-92233720368547758.08", "92233720368547758.07", "0.01"),
    "name": [*_TEXTS, "repeat('ü', 40)"],
    "numeric": _quoted("0.000", "1.10", "NaN", "Infinity", "-Infinity", "1e400", "-1e-400"),
    "oid": _quoted("0", "4294967295"),
    "oidvector": _quoted("", "0 4294967295"),
    "path": _quoted("[(0,-0)]", "((0,0),(0.1,1))", "[(NaN,1),(2,-NaN)]"),
    "pg_lsn": _quoted("0/0", "FFFFFFFF/FFFFFFFF"),
    "pg_snapshot": _SNAPSHOTS,
    "point": _quoted("(-0,0.30000000000000004)", "(Infinity,5e-324)", "(NaN,-NaN)"),
    "polygon": _quoted("((0,-0))", "((0,0),(0.1,1),(0,0))", "((1,-NaN),(NaN,2))"),
    "refcursor": _TEXTS,
    "regclass": _quoted("-", "pg_class", "4294967295"),
    "regcollation": _quoted("-", '"C"', '"default"'),
    "regconfig": _quoted("-", "simple"),
    "regdictionary": _quoted("-", "simple"),
    "regnamespace": _quoted("-", "pg_catalog"),
    "regoper": _quoted("0", "||/"),
    "regoperator": _quoted("0", "-(NONE,int)", "+(int,bigint)"),
    "regproc": _quoted("-", "now"),
    "regprocedure": _quoted("-", "abs(float8)", 'concat("any")'),
    "regrole": _quoted("-", "pg_monitor"),
    "regtype": _quoted("-", '"char"', "char", "bit", "timestamptz[]"),
    "text": [*_TEXTS, "repeat('long ', 2000)"],
    "tid": _quoted("(0,0)", "(4294967295,65535)"),
    "time": _quoted("00:00", "24:00", "23:59:59.999999"),
    "timestamp": _INSTANTS,
    "timestamptz": _INSTANTS,
    "timetz": _quoted("24:00-15:59:59", "00:00:00.000001+15:59", "12:00+00:00:01"),
    "tsquery": [
        *_quoted("", "a & (b & c)", "(a & b) & c", "a <-> (b <0> c)", r"!!'it''s':*AC | ('\\ ü' | !(c:D <300> d))"),
        "'a | b'::tsquery || 'c | d'",
    ],
    "tsvector": _quoted("", r"'it''s':1A,16383 '\\ ü' b:2C"),
    "txid_snapshot": _SNAPSHOTS,
    "uuid": _quoted("00000000-0000-0000-0000-000000000000", "ffffffff-ffff-ffff-ffff-ffffffffffff"),
    "varbit": ["B''", "B'000000000'"],
    "varchar": _TEXTS,
    "xid": _quoted("0", "4294967295"),
    "xid8": _quoted("0", "18446744073709551615"),
    "xml": _quoted(
        "",
        "null",
        "a<b c='\\'/>&amp;",
        "\n\n<a/>",
        "<!DOCTYPE a><a/>",
        '<?xml version="1.0"?>\n\n<a/>',
        '<?xml version="1.0" encoding="ISO-8859-1"?><a>ü</a>',
        "<?xml  version='1.0' standalone='yes' ?><a/>",
    ),
    **{f"{kind}range": _quoted("empty", "(,)", *ranges) for kind, ranges in _RANGES.items()},
    **{f"{kind}multirange": _quoted("{}", "{(,)}", "{" + ",".join(ranges) + "}") for kind, ranges in _RANGES.items()},
}
WITHOUT_INPUT = {
    "gtsvector",
    "pg_brin_bloom_summary",
    "pg_brin_minmax_multi_summary",
    "pg_dependencies",
    "pg_mcv_list",
    "pg_ndistinct",
    "pg_node_tree",
}
"""The server accepts no literal of these types."""
