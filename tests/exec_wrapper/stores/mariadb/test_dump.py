"""Dumps of MariaDB and MySQL load unchanged into a real server, or are refused with a remedy."""

import subprocess
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pymysql
import pytest

from exec_wrapper.stores.dumps.errors import DumpError
from exec_wrapper.stores.mariadb.dump import WARNINGS_MAX, load_dump
from tests.exec_wrapper.database_servers import DATABASE, USER, database_server
from tests.tiers import long

pytestmark = [pytest.mark.db, pytest.mark.slow]

TEXT = "a;\r\nUSE b;\nDROP SCHEMA c;\nCREATE DEFINER=`d`@`e` VIEW;\n-- Dump completed\n\\! ü😀 COLLATE utf8mb4_0900_bin"
LITERAL = "'" + TEXT.replace("\\", "\\\\") + "'"
SOURCE = [
    "CREATE DATABASE source COLLATE utf8mb4_unicode_ci",
    "USE source",
    "SET sql_mode = 'NO_AUTO_VALUE_ON_ZERO'",
    "CREATE TABLE post (id int AUTO_INCREMENT KEY, body text, raw blob, kind enum('a'), size int AS (LENGTH(raw)))",
    f"INSERT INTO post (id, body, raw, kind) VALUES (0, {LITERAL}, x'{bytes(range(256)).hex()}', 'not listed')",
    "CREATE TABLE `odd;name` (source date, delimiter varchar(9) CHARSET latin1 COMMENT 'ROW_FORMAT=COMPRESSED')",
    "INSERT INTO `odd;name` VALUES ('0000-00-00', 'é')",
    "CREATE TABLE answer (post int REFERENCES post (id)) SELECT 0 AS post",
    "CREATE VIEW bodies AS SELECT body FROM post",
    f"CREATE FUNCTION story() RETURNS text BEGIN\n-- it's a comment;\nRETURN {LITERAL}; END",
    f"CREATE TRIGGER fill BEFORE UPDATE ON post FOR EACH ROW BEGIN /* it's; */ SET NEW.body = {LITERAL}; END",
    "SET sql_mode = 'NO_BACKSLASH_ESCAPES,ANSI_QUOTES'",
    "CREATE PROCEDURE slash() BEGIN SELECT '\\' AS \"a\\\", ';;'; END",
]
CONTENT = [
    "SELECT * FROM post",
    "SELECT * FROM `odd;name`",
    "SELECT * FROM bodies, answer",
    "SHOW CREATE TABLE post",
    "SHOW CREATE TABLE `odd;name`",
    "SELECT name, body, sql_mode FROM mysql.proc WHERE db = DATABASE() ORDER BY name",
    "SELECT action_statement FROM information_schema.triggers WHERE trigger_schema = DATABASE()",
]
TABLE = "CREATE TABLE t (id int PRIMARY KEY, word varchar(3) UNIQUE)"
PHPMYADMIN = f"""-- phpMyAdmin SQL Dump
SET SQL_MODE = "NO_AUTO_VALUE_ON_ZERO";
START TRANSACTION;
/*!40101 SET @OLD_CHARACTER_SET_CLIENT=@@CHARACTER_SET_CLIENT */;
{TABLE};
INSERT INTO t VALUES
(1, 'ü');
DELIMITER $$
CREATE DEFINER=`root`@`localhost` PROCEDURE `p` ()  BEGIN DO 1; END$$
DELIMITER ;
ALTER TABLE t MODIFY id int NOT NULL AUTO_INCREMENT, AUTO_INCREMENT=2;COMMIT;
/*!40101 SET CHARACTER_SET_CLIENT=@OLD_CHARACTER_SET_CLIENT */;
"""
ADMINER = f"""-- Adminer 4.8.1 MySQL 8.0.36 dump
SET NAMES utf8mb4;
DROP DATABASE IF EXISTS `shop`;
CREATE DATABASE `shop` /*!40100 DEFAULT CHARACTER SET utf8mb4 COLLATE utf8mb4_0900_ai_ci */ /*!80016 ENCRYPTION='N' */;
USE `shop`;
{TABLE};
INSERT INTO t VALUES (1,\t'ü');
-- 2024-02-29 01:02:03
"""
MYSQL = f"""mysqldump: [Warning] Using a password on the command line interface can be insecure.
-- MySQL dump 10.13  Distrib 8.0.36
/*!50503 SET NAMES utf8mb4 */;
SET @MYSQLDUMP_TEMP_LOG_BIN = @@SESSION.SQL_LOG_BIN;
SET @@SESSION.SQL_LOG_BIN= 0;
SET @@GLOBAL.GTID_PURGED=/*!80000 '+'*/ 'a:1-5,
b:1-5';
CHANGE REPLICATION SOURCE TO SOURCE_LOG_FILE='binlog.000001', SOURCE_LOG_POS=157;
{TABLE} /*!50100 TABLESPACE `innodb_system` */ ENGINE=InnoDB COLLATE=utf8mb4_0900_ai_ci ROW_FORMAT=COMPRESSED
KEY_BLOCK_SIZE=8 COMPRESSION='zlib' /*!80016 ENCRYPTION='Y' */;
ALTER TABLE t ADD hidden json /*!80023 INVISIBLE */;
INSERT INTO t VALUES (1,'ü');
/*!50001 SET collation_connection      = utf8mb4_0900_ai_ci */;
/*!50001 CREATE ALGORITHM=UNDEFINED */
/*!50013 DEFINER=`admin`@`%` SQL SECURITY DEFINER */
/*!50001 VIEW `v` AS select `t`.`id` AS `id` from `t` */;
SET @@SESSION.SQL_LOG_BIN = @MYSQLDUMP_TEMP_LOG_BIN;
-- Dump completed on 2024-02-29  1:02:03
"""


class Server:
    def __init__(self, options: dict[str, str], directory: Path) -> None:
        self._options, self._path = options, directory / "dump"

    def run(self, *statements: str) -> list[Any]:
        address = {"unix_socket": self._options["socket"], "user": "root", "autocommit": True}
        with closing(pymysql.connect(**address)) as connection, connection.cursor() as cursor:
            return [(cursor.execute(statement), cursor.fetchall())[1] for statement in statements]

    def dump(self, *options: str) -> bytes:
        program = ["mariadb-dump", "--no-defaults", "--skip-ssl", "--socket", self._options["socket"], "--routines"]
        return subprocess.check_output([*program, *options, "source"])

    def load(self, dump: bytes | str) -> None:
        self.run(f"CREATE OR REPLACE DATABASE {DATABASE}")
        self._path.write_bytes(dump if isinstance(dump, bytes) else dump.encode())
        load_dump(self._path, self._options["socket"], DATABASE, USER)


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    with database_server("mariadb") as spec:
        server = Server(dict(spec.options), tmp_path_factory.mktemp("dumps"))
        server.run(*SOURCE)
        yield server


@pytest.mark.parametrize(
    "options",
    [
        "",
        "--databases --add-drop-database --master-data --gtid --apply-slave-statements --flush-privileges --events",
        "--compact --hex-blob --complete-insert --skip-extended-insert",
        "--skip-comments --no-autocommit --single-transaction --insert-ignore --add-drop-trigger",
        "--replace --skip-quote-names --default-character-set=binary",
    ],
)
def test_the_output_of_mariadb_dump_loads_unchanged(server: Server, options: str) -> None:
    server.load(server.dump(*options.split()))
    content = server.run(f"USE {DATABASE}", *CONTENT)
    assert content == server.run("USE source", *CONTENT)
    assert content[1][0][1] == TEXT


@pytest.mark.parametrize("dump", [long(PHPMYADMIN), ADMINER, long(MYSQL)], ids=["phpMyAdmin", "Adminer", "MySQL 8"])
def test_the_dump_of_another_maker_loads_but_not_if_it_is_cut(server: Server, dump: str) -> None:
    server.load(dump)
    assert server.run(f"SELECT * FROM {DATABASE}.t") == [((1, "ü"),)]
    lines = dump.splitlines(keepends=True)
    for count in range(len(lines) - dump.startswith("-- phpMyAdmin")):
        with pytest.raises(DumpError, match=r"truncated|empty"):
            server.load("".join(lines[:count]))


def test_a_dump_without_comments_is_truncated_if_it_does_not_restore_its_settings(server: Server) -> None:
    dump = server.dump("--skip-comments")
    with pytest.raises(DumpError, match="never restored"):
        server.load(dump[: dump.index(b"DROP TABLE IF EXISTS `post`")])


def test_every_adaptation_is_named(server: Server, caplog: pytest.LogCaptureFixture) -> None:
    server.load(MYSQL)
    assert "MySQL's collation utf8mb4_0900_ai_ci is replaced by utf8mb4_uca1400_nopad_ai_ci" in caplog.messages
    assert "the storage option ROW_FORMAT=COMPRESSED is left out" in caplog.messages
    assert "MySQL's clause ENCRYPTION='Y' is left out" in caplog.messages
    server.load(TABLE + ";")
    assert "no closing mark" in caplog.messages[-1]


@pytest.mark.parametrize(
    ("statements", "message"),
    [
        (b"INSERT INTO t VALUES (1, 'long');", "line 2 would not be stored unchanged: Data truncated"),
        (b"INSERT INTO t VALUES (1, '\xe9');", "Incorrect string value.*\nhint: .*--default-character-set"),
        (b"INSERT INTO t VALUES (99999999999, 'a');", "Out of range"),
        (b"INSERT IGNORE INTO t VALUES (1, 'a'), (2, 'A');", "Duplicate entry"),
        (b"SET unique_checks = 0; INSERT INTO t VALUES (1, 'a'), (2, 'A');", "Duplicate entry"),
        (b"ALTER TABLE t COLLATE utf8mb4_0900_ai_ci; REPLACE t VALUES (1, 'a'), (2, 'A');", "replaces a row"),
        (b"CREATE TABLE e (a enum('a')); INSERT INTO e VALUES ('b');", "Data truncated"),
        (b"DELIMITER ;;\nINSERT INTO t VALUES (1, 'long'); DELETE FROM t WHERE id = 2;;", "with a warning"),
        (b"DELIMITER ;;\nDO 1; INSERT INTO t VALUES (1, 'long');;", "Data truncated"),
        (b"SET autocommit = 0; INSERT INTO t VALUES (1, 'a');", "not committed"),
        (b"LOCK TABLES t WRITE;", "never unlocked"),
        (b"INSERT INTO missing VALUES (1);", "hint: .*--no-create-info"),
        (b"CREATE EVENT e ON SCHEDULE EVERY 1 DAY DO DO 1;", "hint: .*--skip-events"),
        (b"ALTER TABLE t COLLATE utf8mb4_ja_0900_as_cs;", "hint: Replace the collation"),
        (b"USE a; USE `b`;", r"several databases \(a, b\)"),
        (b"SET NAMES sjis;", "character set sjis"),
        (b"\\! true\n", r"client command \\!"),
        (b"system true\n", "client command system"),
        (b"source other.sql\n", "client command source"),
        (b"LOAD DATA LOCAL INFILE 'rows' INTO TABLE t;", "reads a file"),
        (b"mysqldump: Got error: 2013: Lost connection\n", "message of the dump program"),
        (b"-- PostgreSQL database dump\n", "from PostgreSQL"),
    ],
)
def test_a_dump_that_cannot_load_unchanged_is_refused(server: Server, statements: bytes, message: str) -> None:
    with pytest.raises(DumpError, match=message):
        server.load(f"SET sql_mode = ''; {TABLE};\n".encode() + statements)


def test_harmless_warnings_cannot_hide_a_truncated_value(server: Server) -> None:
    rows = "('', 'a'), " * WARNINGS_MAX + "('a', 'long')"
    with pytest.raises(DumpError, match="too many warnings"):
        server.load(
            f"SET sql_mode = ''; CREATE TABLE e (a enum('a'), b char(1)); INSERT INTO e VALUES {rows};".encode()
        )
