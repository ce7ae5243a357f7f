"""The tokenizers cut a script where the database's own client would, and lose no byte."""

import io
import random

import pytest

from exec_wrapper.stores.dumps.errors import DumpError
from exec_wrapper.stores.dumps.scanner import Kind, Piece
from exec_wrapper.stores.mariadb import dump_script as mariadb_script
from exec_wrapper.stores.postgresql import dump_script as postgresql_script


def split(dialect: str, script: bytes) -> list[Piece]:
    lines = io.BytesIO(script)
    pieces = list(mariadb_script.Splitter(lines, 101119) if dialect == "mariadb" else postgresql_script.Splitter(lines))
    assert b"".join(piece.text for piece in pieces) == script
    assert all(len(piece.code) == len(piece.text) for piece in pieces)
    return pieces


def statements(dialect: str, script: bytes) -> list[bytes]:
    return [piece.text.removesuffix(b";") for piece in split(dialect, script) if piece.kind is Kind.STATEMENT]


WHOLE = {
    "mariadb": [
        b'SELECT \'a;\nUSE b;\n\', "c;\\";", `d;``\\`',
        b"SELECT 'it''s;', 'it\\'s;', '\\\\', '\xff\r\n\0;'",
        b"SELECT 1 -- it's;\n, 2 # \";\n, 3 /* `;\n */",
        b"SELECT 1--1, 2*/* ; */3, \\N",
        b"/*!50003 CREATE*/ /*!50003 TRIGGER t /* it's */ SET @a = '*/;' */",
        b"SELECT 1 /*!80016 it's; */",
        b"SELECT 'a\nDELIMITER $$\n\\! date\nsource b'",
        b"CREATE TABLE t (\nsource int,\ndelimiter text)",
    ],
    "postgresql": [
        b"SELECT 'a;\n\\connect b\n', \"c;\"\"\", 'd\\'",
        b"SELECT E'it\\'s;', e'\\\\', date'\\'",
        b"SELECT $$a;'\n\\.\n$$, $x$ $$; $y$ $x$, a$b$c, $1",
        b"SELECT 1 /* a /* b; */ it's; */ -- $$;\n+ 2",
        b"CREATE RULE r AS ON INSERT TO t DO (SELECT 1; SELECT 2)",
        b"CREATE FUNCTION f() RETURNS int\nBEGIN ATOMIC\n SELECT CASE WHEN t.end THEN 1 END;\n SELECT 2;\nEND",
        b"SELECT '\nCOPY t FROM stdin;\n'",
    ],
}


@pytest.mark.parametrize("dialect", WHOLE)
def test_a_delimiter_in_quoted_text_or_a_comment_does_not_end_a_statement(dialect: str) -> None:
    draw = random.Random(1)
    for _ in range(50):
        chosen = draw.choices(WHOLE[dialect], k=6)
        gaps = [b";", b";\n", b";\r\n", b"; -- it's\n", b";\n/* ' */ ;"]
        assert statements(dialect, b"".join(one + draw.choice(gaps) for one in chosen)) == chosen


@pytest.mark.parametrize("dialect", WHOLE)
def test_a_script_that_ends_inside_a_statement_is_truncated(dialect: str) -> None:
    for statement in WHOLE[dialect]:
        for length in range(1, len(statement) + 1):
            with pytest.raises(DumpError, match="truncated"):
                split(dialect, statement[:length])


def test_a_long_value_with_many_escapes_is_one_string() -> None:
    statement = b"SELECT '" + b"\\';''" * 5000 + b"'"
    assert statements("mariadb", statement + b";") == [statement]


def test_the_delimiter_can_be_changed() -> None:
    script = b"DELIMITER $$\r\nCREATE PROCEDURE p() BEGIN DO 1; DO '$$'; END$$\ndelimiter ;\nDO 2;"
    assert statements("mariadb", script) == [b"CREATE PROCEDURE p() BEGIN DO 1; DO '$$'; END", b"DO 2"]


def test_the_data_of_copy_is_not_read_as_sql() -> None:
    script = b"COPY t (a) FROM stdin;\nit's;\n\\\\.\n-- a\n\\.\nSELECT 1;"
    data = [piece.text for piece in split("postgresql", script) if piece.kind is Kind.DATA]
    assert data == [b"it's;\n", b"\\\\.\n", b"-- a\n", b"\\.\n"]
    with pytest.raises(DumpError, match="inside the data of the COPY in line 1"):
        split("postgresql", script[: script.index(b"-- a")])


def test_a_portable_dump_loses_its_definers_but_no_text_that_looks_like_one() -> None:
    body = b"PROCEDURE p() BEGIN SELECT 'a\\', '\nCREATE DEFINER=`a`@`b` VIEW;\nUSE b;\n'; END ;;\n"
    head = b"/*!50003 SET sql_mode = 'NO_BACKSLASH_ESCAPES' */ ;\nDELIMITER ;;\nCREATE "
    assert b"".join(mariadb_script.portable(io.BytesIO(head + b"DEFINER=`a b`@`%` " + body))) == head + b" " + body
