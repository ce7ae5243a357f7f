"""A converted database answers as the project's server did."""

import subprocess
from pathlib import Path
from typing import Any

import pymysql
import pytest

from exec_wrapper.adapters.http.launcher import Launcher
from exec_wrapper.protocol.description import Description
from exec_wrapper.stores.sql_servers import mariadb_server
from images.services import compiler
from images.services.databases import script_steps
from images.services.schema import Database
from images.services.secrets import ensure_secrets
from replica_manager.services.description_check import load_description
from tests.exec_wrapper.database_servers import SERVERS, database_server
from tests.replica_manager.services.compose.projects import PASSWORD, convert


@pytest.fixture(autouse=True)
def _project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def converted(image: str, zone: str = "", **keys: Any) -> tuple[dict[str, str], str]:
    server = {"image": image, "environment": {"MYSQL_DATABASE": "site", "TZ": zone}, **keys}
    description, report = convert({"web": {"image": "127.0.0.1:9/shop", "ports": [80]}, "db": server})
    return (description.get("mariadb") or description["postgresql"]).get("settings", {}), report


@pytest.mark.parametrize(("command", "zone"), [([], "Asia/Tokyo"), (["-c", "TimeZone=Europe/Rome"], "Europe/Rome")])
def test_the_time_zone_is_that_of_the_command_or_else_of_the_environment(command: list[str], zone: str) -> None:
    assert converted("postgres:15", "Asia/Tokyo", command=command)[0] == {"timezone": zone}


@pytest.mark.parametrize(("method", "key"), [("trust", "trust"), ("", "password")])
def test_postgresql_admits_any_password_only_if_the_original_does(method: str, key: str) -> None:
    server = {"image": "postgres:15", "environment": {"POSTGRES_HOST_AUTH_METHOD": method}}
    description, _ = convert({"web": {"image": "127.0.0.1:9/shop", "ports": [80]}, "db": server})
    assert description["postgresql"].keys() & {"trust", "password"} == {key}


@pytest.mark.parametrize("keys", [{"zone": "CST-8"}, {"volumes": ["/etc/localtime:/etc/localtime:ro"]}])
def test_a_time_zone_without_a_name_is_reported(keys: dict[str, Any]) -> None:
    settings, report = converted("mariadb:10", **keys)
    assert not settings
    assert "default_time_zone" in report.partition("Check")[2]


@pytest.mark.parametrize(
    ("image", "keys", "url"),
    [
        ("postgres", {"environment": {"POSTGRES_PASSWORD": "-right"}}, "postgres://postgres:wrong@db/site"),
        ("postgres", {"environment": {"POSTGRES_PASSWORD": "other"}}, "postgres://shop:%2Dright@db/site"),
        ("mariadb", {"environment": {"MYSQL_ROOT_PASSWORD": "-right"}}, "mysql://root@db/site"),
        ("mariadb", {"environment": {"MYSQL_USER": "shop", "MYSQL_PASSWORD": "-right"}}, "mysql://shop@db/site"),
        ("redis", {"command": "redis-server --requirepass -right"}, "redis://db"),
        ("redis", {"command": "sh -c 'redis-server --requirepass $$A'", "environment": {"A": "-right"}}, "redis://db"),
        ("bitnami/redis", {"environment": {"REDIS_PASSWORD": "-right"}}, "redis://db"),
    ],
)
def test_a_server_keeps_its_password(image: str, keys: dict[str, Any], url: str) -> None:
    convert({"web": {"image": "shop", "ports": [80], "environment": {"DB_URL": url}}, "db": {"image": image, **keys}})
    service = load_description(Path("sites/shop/service.toml"))
    name = (service.postgresql or service.mariadb or service.redis).password
    assert ensure_secrets(Path("sites/shop/secrets"), [], service.secret_variables.values())[name] == b"-right"


def test_a_first_start_script_gets_the_variables_of_its_server_and_the_application_does_not(tmp_path: Path) -> None:
    Path("postgresql-0.sh").write_text('echo "$SCHEMA ${ADMIN_PASSWORD} $SHARED $POSTGRES_USER $POSTGRES_PASSWORD"')
    variables = {"SCHEMA": "a", "ADMIN_PASSWORD": PASSWORD, "SHARED": "b", "POSTGRES_PASSWORD": "c", "UNUSED": "d"}
    server = {"image": "postgres", "environment": variables, "volumes": [".:/docker-entrypoint-initdb.d"]}
    _, report = convert({"web": {"image": "shop", "ports": [80], "environment": {"SHARED": "own"}}, "db": server})
    assert "db: environment: UNUSED: " in report
    service = load_description(Path("sites/shop/service.toml"))
    assert (service.environment, service.secret_environment) == ({"SHARED": "own"}, {})
    for name, value in ensure_secrets(Path("sites/shop/secrets"), [], service.secret_variables.values()).items():
        Path(name).write_bytes(value)
    (step,) = script_steps(service, str(tmp_path))
    environment = Launcher(Description("shop", "", secrets_directory="."), None, None).environment(step)
    output = subprocess.check_output(["sh", "-ec", step.run], env=environment, text=True)
    assert output == f"a {PASSWORD} b postgres c\n"


@pytest.mark.db
@pytest.mark.long
def test_mariadb_keeps_its_time_zones_mode_and_character_set(monkeypatch: pytest.MonkeyPatch) -> None:
    def beside_a_container(name, _user, settings, *directories):
        def moved(*arguments, release, **keys):
            return mariadb_server(*arguments, *directories, **keys)

        monkeypatch.setattr(compiler, "mariadb_server", moved)
        return compiler.database_server("mariadb", Database(name, settings), has_container=True)

    monkeypatch.setitem(SERVERS, "mariadb", beside_a_container)
    command = '--sql-mode="" --character-set-server=latin1 --skip-character-set-client-handshake'
    settings, _ = converted("mariadb:10", "Asia/Tokyo", command=command)
    assert "skip_character_set_client_handshake" in settings
    with (
        database_server("mariadb", settings=settings) as store,
        pymysql.connect(unix_socket=store.options["socket"], user="root", database="site") as connection,
        connection.cursor() as cursor,
    ):
        summer = "HOUR(CONVERT_TZ('2020-07-01 12:00', 'UTC', 'Europe/Berlin'))"
        cursor.execute(f"SELECT HOUR(FROM_UNIXTIME(60)), {summer}, @@sql_mode, @@collation_database")
        assert cursor.fetchone() == (9, 14, "", "latin1_swedish_ci")
