"""How an application finds its databases: their host names and ports, and their first-start scripts."""

import shlex
from collections.abc import Iterator
from pathlib import PurePosixPath
from typing import Final

from exec_wrapper.protocol import description as guest
from images.recipe import RecipeFile, RecipeStep
from images.services.schema import SERVICE_USER, Database, ServiceDescription

ADDRESS: Final = "127.0.0.1"
SCRIPT_SUFFIXES: Final = (".sql", ".sql.gz", ".sh")
_USUAL_PORTS: Final = {"mariadb": 3306, "postgresql": 5432}
_SCRIPTS: Final = "/etc/spare/init"
_CLIENTS: Final = {
    "mariadb": 'mariadb --default-character-set=utf8mb4 --binary-mode --user="$MYSQL_USER" -D"$MYSQL_DATABASE"',
    "postgresql": "psql --no-psqlrc --quiet --set=ON_ERROR_STOP=1",
}
_CLIENT_ARRAYS: Final = {"mariadb": "mysql", "postgresql": "psql"}
"""Scripts for the official images run `"${psql[@]}"`. Without the array, that would succeed and do nothing."""
_PASSWORD_VARIABLES: Final = {
    "mariadb": ("MYSQL_PWD", "MYSQL_PASSWORD", "MYSQL_ROOT_PASSWORD", "MARIADB_PASSWORD", "MARIADB_ROOT_PASSWORD"),
    "postgresql": ("PGPASSWORD", "POSTGRES_PASSWORD"),
}
_FAILURE: Final = (
    "E: {script} has failed; see the error above. The database and its user already exist, and the script has only that"
    " user's rights: remove any statement that creates databases or accounts, sets a password, or needs a superuser"
)


def sql_databases(service: ServiceDescription) -> dict[str, Database]:
    """Return the sections of the SQL databases, by name."""
    configured = {"mariadb": service.mariadb, "postgresql": service.postgresql}
    return {kind: database for kind, database in configured.items() if database is not None}


def tcp_port(kind: str, database: Database, has_container: bool = False) -> int:
    """Return the port of a server at `ADDRESS`, or 0 if it has only its Unix socket."""
    is_needed = has_container or database.host or database.user or database.password or database.init
    return database.port or (_USUAL_PORTS[kind] if is_needed else 0)


def public_password(database: Database | None, has_container: bool) -> str:
    """Return what PostgreSQL's clients must send over TCP if the description has neither `password` nor `trust`.

    Its protocol has no empty password, and with `trust` the server would never see a wrong one.
    """
    if database is None or database.serve or database.password or database.trust:
        return ""
    return "none" if tcp_port("postgresql", database, has_container) else ""


def host_steps(service: ServiceDescription) -> list[RecipeStep]:
    """Return the step that adds the databases' names to `/etc/hosts`."""
    databases = (service.mariadb, service.postgresql, service.redis)
    hosts = sorted({database.host for database in databases if database and database.host})
    lines = shlex.quote("".join(f"\n{ADDRESS} {host}" for host in hosts))
    return [RecipeStep("naming the databases' hosts", f"echo {lines} >> /etc/hosts")] if hosts else []


def script_files(service: ServiceDescription) -> Iterator[RecipeFile]:
    """Yield the first-start scripts."""
    for kind, database in sql_databases(service).items():
        for index, script in enumerate(database.init):
            yield RecipeFile(_script_path(_SCRIPTS, kind, index, script), source=script)


def script_steps(service: ServiceDescription, directory: str = _SCRIPTS) -> Iterator[guest.Step]:
    """Yield the steps that run the first-start scripts, with the guest's clients."""
    for kind, database in sql_databases(service).items():
        for index, script in enumerate(database.init):
            path = _script_path(directory, kind, index, script)
            client = f'docker_process_sql() {{ {_CLIENTS[kind]} "$@"; }}; {_CLIENT_ARRAYS[kind]}=(docker_process_sql)'
            load = 'gzip -dcf "$0" | docker_process_sql' + (" --file=-" if kind == "postgresql" else "")
            action = '. "$0"' if script.endswith(".sh") else load
            command = shlex.join(["bash", "-e", "-o", "pipefail", "-c", f"{client}; {action}", path])
            run = f"{command} || {{ echo {shlex.quote(_FAILURE.format(script=script))}; exit 1; }}"
            passwords = dict.fromkeys(_PASSWORD_VARIABLES[kind], database.password) if database.password else {}
            variables, secrets = script_variables(kind, database), {**passwords, **database.init_secret_environment}
            yield guest.Step(f"running {script}", run, SERVICE_USER, variables, secret_environment=secrets)


def _script_path(directory: str, kind: str, index: int, script: str) -> str:
    return f"{directory}/{kind}-{index}{PurePosixPath(script).suffix}"


def script_variables(kind: str, database: Database) -> dict[str, str]:
    """Return the clients' defaults, and the variables that a script has in the databases' official images."""
    user, name, port = database.user or SERVICE_USER, database.database, str(tcp_port(kind, database))
    if kind == "postgresql":
        variables = {"PGHOST": ADDRESS, "PGPORT": port, "PGUSER": user, "PGDATABASE": name}
        variables |= {"POSTGRES_USER": user, "POSTGRES_DB": name, "POSTGRES_PASSWORD": ""}
    else:
        values = {"USER": user, "DATABASE": name, "PASSWORD": "", "ROOT_PASSWORD": ""}
        variables = {f"{product}_{key}": value for product in ("MYSQL", "MARIADB") for key, value in values.items()}
        variables |= {"MYSQL_HOST": ADDRESS, "MYSQL_TCP_PORT": port}
    return {**variables, "PATH": "/usr/local/bin:/usr/bin:/bin"}
