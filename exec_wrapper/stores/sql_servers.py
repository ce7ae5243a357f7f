"""How the MariaDB and PostgreSQL servers of a service are initialized and started.

A server that resumes starts from its former data directory, so it writes its files such that it can recover from a
power cut. Otherwise it starts from an empty database: its data directory is copied from a template, which the first
start creates. The content then comes from the service's snapshot and journal.

The servers listen on a Unix socket. `root` administers them; `user` owns the database. With a `port`, the shim also
brings them TCP connections (preload/database_port.c), on which `user` logs in. That user is never an administrator,
whatever its name, because an administrator could write outside the store.

With a `password_file`, every login of `user` needs that password. Without one, MariaDB accepts only an empty password,
and PostgreSQL asks for none. The password belongs to the template and not to the state, so SQL cannot change it.
"""

import os
import re
import shlex
import shutil
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from exec_wrapper.errors import UsageError
from exec_wrapper.protocol.description import KEEPS_DATA_VARIABLE, Directory, Process, StoreSpec

_DEBIAN_VERSION = Path("/etc/debian_version")
OWN_RELEASE = "trixie" if _DEBIAN_VERSION.exists() and _DEBIAN_VERSION.read_bytes().startswith(b"13") else "bookworm"
"""The Debian release whose servers this system has."""
_POSTGRESQL_PROGRAMS = {"bookworm": "/usr/lib/postgresql/15/bin", "trixie": "/usr/lib/postgresql/17/bin"}
POSTGRESQL_PROGRAMS = _POSTGRESQL_PROGRAMS[OWN_RELEASE]
DEFAULT_LOCALE = "C.UTF-8"
"""That of a PostgreSQL database whose description or state names none."""
_PORT_VARIABLE = "SPARE_SHIM_PORT"
PASSWORD_VARIABLE = "SPARE_STORE_PASSWORD"  # noqa: S105 - its name
"""Has the content of `password_file` for a store's process."""
_ROOT_STAND_IN = "Root"
"""The ordinary account that a login as `root` gets at a TCP port. The shim knows this name too."""

MARIADB_DEFAULTS = {
    "character-set-server": "utf8mb4",
    "collation-server": "utf8mb4_general_ci",
    "default-time-zone": "+00:00",
    "max-connections": "32",
    "max-allowed-packet": "256M",
    # A persistent connection must survive the time for which a passive replica is idle.
    "wait-timeout": "31536000",
    "performance-schema": "off",
    "key-buffer-size": "1M",
    "aria-pagecache-buffer-size": "2M",
    "innodb-buffer-pool-size": "32M",
    "innodb-log-file-size": "8M",
    "innodb-log-buffer-size": "2M",
    "innodb-data-file-path": "ibdata1:3M:autoextend",
    "innodb-autoextend-increment": "4",
    "innodb-temp-data-file-path": "ibtmp1:3M:autoextend",
    "innodb-file-per-table": "off",
    "innodb-buffer-pool-dump-at-shutdown": "off",
    "innodb-buffer-pool-load-at-startup": "off",
    "innodb-use-native-aio": "off",
    "innodb-doublewrite": "on",
    "innodb-flush-log-at-trx-commit": "0",
    "innodb-flush-method": "fsync",
    "innodb-fast-shutdown": "2",
    "innodb-stats-persistent": "off",
    # With another value, commits do not wait for the disk, and every start rebuilds; see `mariadb.history`.
    "sync-binlog": "1",
}
_RAND_SEED = "CAST(CONV(HEX(RANDOM_BYTES(4)), 16, 10) AS UNSIGNED) % 1073741823"
MARIADB_REQUIRED = {
    # Seeds RAND() from the random stream of the request that opens the connection.
    "init-connect": f"SET rand_seed1 = {_RAND_SEED}, rand_seed2 = {_RAND_SEED}",
    "skip-networking": "on",
    "event-scheduler": "off",
    "query-cache-type": "0",
    "server-id": "1",
    "log-bin": "binlog",
    "log-bin-compress": "off",
    "log-bin-trust-function-creators": "on",
    "binlog-format": "row",
    "binlog-row-image": "full",
    "binlog-row-metadata": "no_log",
    "binlog-checksum": "none",
    "binlog-annotate-row-events": "off",
    "max-binlog-size": "8M",
}
_MARIADB_11_DEFAULTS = {
    # Otherwise a column that names only its character set would not get that set's usual collation.
    "character-set-collations": "",
    # Each start would have to copy three more files of 10 MiB.
    "innodb-undo-tablespaces": "0",
}
_MARIADB_11_REQUIRED = {
    # The server would make a certificate at each start, and clients would check its dates against the request's time.
    "ssl": "off",
    "binlog-gtid-index": "off",
    "binlog-large-commit-threshold": str(2**64 - 1),
    "slave-connections-needed-for-purge": "0",
}
_MARIADB_KEEPS_PASSWORDS = ("--plugin-load-add=simple_password_check", "--simple-password-check-minimal-length=1000")
"""SET PASSWORD needs no privilege, and would reach only the replicas that execute it. This policy rejects it."""
_MARIADB_LASTING = ("--innodb-", "--character-set-", "--collation-", "--lower-case-")
"""The options that also apply when a data directory is initialized."""
POSTGRESQL_DEFAULTS = {
    "max_connections": "24",
    "shared_buffers": "32MB",
    "dynamic_shared_memory_type": "mmap",
    "huge_pages": "off",
    "jit": "off",
    "timezone": "UTC",
    # The server must recover from a power cut. A commit does not wait for the disk; the store's `flush` does.
    "fsync": "on",
    "synchronous_commit": "off",
    "full_page_writes": "on",
    # The store replaces all objects in one transaction, which locks each of them.
    "max_locks_per_transaction": "660",
    "wal_level": "minimal",
    "max_wal_senders": "0",
    "min_wal_size": "2MB",
    "max_wal_size": "32MB",
    "max_logical_replication_workers": "0",
    "max_worker_processes": "0",  # The shim's backend_ids.c needs that.
    "log_checkpoints": "off",
    "checkpoint_warning": "0",
    # Statements and their parameters may contain users' secrets.
    "log_min_error_statement": "panic",
    "log_error_verbosity": "terse",
}
POSTGRESQL_REQUIRED = {
    "listen_addresses": "",
    "max_prepared_transactions": "0",
    # Compiled expressions would bypass the built-in functions that the shim replaces. Any session may set `jit`.
    "jit_provider": "none",
    # With their defaults, these three would make query plans, and thus the order of rows, depend on timing.
    "autovacuum_analyze_threshold": "2000000000",
    "max_parallel_workers_per_gather": "0",
    "synchronize_seqscans": "off",
}

_PREPARE = """\
cd {directory}
if [ ! -d template ]; then
  rm -rf new
  {initialize}
  mv new template
fi
if [ -z "${keeps_data}" ]; then
  rm -rf data
  cp -a template data
fi
"""
_LOAD_TIME_ZONES = """
  echo 'USE mysql;' >zones.sql
  mariadb-tzinfo-to-sql --skip-write-binlog /usr/share/zoneinfo >>zones.sql
  %s <zones.sql
  rm zones.sql"""

# The password is in no argument, which other users could read, and in no quoted text. A failure must not print it.
_PROTECT_MARIADB_USERS = """
  hex=$(printf %s "${variable}" | od -An -v -tx1 | tr -d ' \\n')
  {{ echo 'FLUSH PRIVILEGES;'; printf {statement} {accounts}; }} | {bootstrap} >/dev/null 2>&1"""
_ALTER_MARIADB_USER = (
    "EXECUTE IMMEDIATE CONCAT('ALTER USER `%s`@localhost IDENTIFIED BY PASSWORD ', QUOTE(PASSWORD(x'%s')));\\n"
)
_PROTECT_POSTGRESQL_USER = """
  hash=$(printf %s "${variable}"{user} | md5sum | cut -d' ' -f1)
  printf 'ALTER ROLE "%s" PASSWORD $$md5%s$$\\n' {user} "$hash" | {single_user} >/dev/null"""


def mariadb_server(
    database: str,
    user: str = "www-data",
    settings: Mapping[str, str] | None = None,
    directory: str = "/var/lib/spare-mariadb",
    socket_directory: str = "/run/mysqld",
    release: str = OWN_RELEASE,
    *,
    port: int = 0,
    has_time_zones: bool = False,
    password_file: str = "",
) -> tuple[Process, StoreSpec]:
    """Return the server process and the store of a MariaDB database. `settings` are options of `mariadbd`.

    With `has_time_zones`, the server knows the zones of the package tzdata by name.

    Raises:
        UsageError: a name is invalid, or a setting would break the capture of changes.
    """
    user = _account_name(database, user, port)
    if database.lower() in ("mysql", "sys", "information_schema", "performance_schema"):
        raise UsageError(f"the database name {database!r} is reserved by MariaDB; choose another name")
    custom = {name.replace("_", "-"): value for name, value in (settings or {}).items()}
    defaults, required = MARIADB_DEFAULTS, MARIADB_REQUIRED
    if release != "bookworm":
        defaults, required = {**defaults, **_MARIADB_11_DEFAULTS}, {**required, **_MARIADB_11_REQUIRED}
    if custom.get("character-set-server", "utf8mb4").lower() != "utf8mb4":  # It has a default collation of its own.
        defaults = {name: value for name, value in defaults.items() if name != "collation-server"}
    options = ["--{}={}".format(*item) for item in _merge(defaults, custom, required).items()]
    socket = socket_directory + "/mysqld.sock"
    statements = ["FLUSH PRIVILEGES;", f"CREATE DATABASE `{database}`;"]
    only_this = database.replace("_", "\\_")  # In a grant, the name is a pattern.
    names = sorted({user, _ROOT_STAND_IN if port else user})
    for name in names:
        account = f"'{name}'@localhost"
        statements += [
            f"CREATE OR REPLACE USER {account} IDENTIFIED BY '';",
            f"GRANT ALL ON `{only_this}`.* TO {account};",
            f"REVOKE EVENT ON `{only_this}`.* FROM {account};",
        ]
    lasting = [option for option in options if option.startswith(_MARIADB_LASTING)]
    # Use a private tmpdir: a starting server deletes all temporary tables there, even those of other servers.
    common = ["--no-defaults", f"--datadir={directory}/new", "--tmpdir=" + directory, *lasting]
    common += ["--innodb-fast-shutdown=1", "--debug-no-sync=on"]
    bootstrap = ["/usr/sbin/mariadbd", *common, "--bootstrap"]
    initialize = "{} >/dev/null\n  {}".format(
        shlex.join(["mariadb-install-db", *common, "--skip-test-db", "--skip-name-resolve"]),
        _piped(statements, bootstrap),
    )
    if password_file:
        initialize += _PROTECT_MARIADB_USERS.format(
            variable=PASSWORD_VARIABLE,
            statement=shlex.quote(_ALTER_MARIADB_USER),
            accounts=" ".join(f'{name} "$hex"' for name in names),
            bootstrap=shlex.join(bootstrap),
        )
    if has_time_zones:
        initialize += _LOAD_TIME_ZONES % shlex.join(bootstrap)
    paths = [f"--datadir={directory}/data", "--tmpdir=" + directory, "--socket=" + socket, "--pid-file=mariadb.pid"]
    process = Process(
        name="mariadb",
        command=["/usr/sbin/mariadbd", "--no-defaults", *paths, *options, *_MARIADB_KEEPS_PASSWORDS],
        user="mysql",
        environment={_PORT_VARIABLE: str(port)} if port else {},
        secret_environment=password_variables(password_file),
        directories=[Directory(directory, "mysql", 0o700), Directory(socket_directory, "mysql")],
        prepare_command=reset_command(directory, initialize),
        ready_address="unix:" + socket,
        is_database=True,
    )
    store_options = {"socket": socket, "database": database, "user": user, "data_directory": directory + "/data"}
    store_options |= {"password_file": password_file} if password_file else {}
    return process, StoreSpec("mariadb", "mariadb", store_options)


def postgresql_server(
    database: str,
    user: str = "www-data",
    settings: Mapping[str, str] | None = None,
    directory: str = "/var/lib/spare-postgresql",
    socket_directory: str = "/run/postgresql",
    release: str = OWN_RELEASE,
    *,
    authentication: str = "peer map=local",
    locale: str = DEFAULT_LOCALE,
    port: int = 0,
    password_file: str = "",
    public_password: str = "",
) -> tuple[Process, StoreSpec]:
    """Return the server process and the store of a PostgreSQL database. `settings` are parameters of the server.

    `locale` must be installed. It decides how text is sorted and classified, but not how values are printed.
    Without either password, a login over TCP needs none.

    Raises:
        UsageError: a name is invalid, or a setting would break the capture of changes.
    """
    user = _account_name(database, user, port)
    if user in ("public", "none") or user.startswith("pg_"):
        raise UsageError(f"the user name {user!r} is reserved by PostgreSQL; choose another name")
    if database in ("template0", "template1") or (database == "postgres" and not port):
        raise UsageError(f"the database name {database!r} is reserved by PostgreSQL; choose another name")
    required = {**POSTGRESQL_REQUIRED, "unix_socket_directories": socket_directory}
    options = ["--{}={}".format(*item) for item in _merge(POSTGRESQL_DEFAULTS, settings or {}, required).items()]
    programs, has_password = _POSTGRESQL_PROGRAMS[release], bool(password_file or public_password)
    postgres = programs + "/postgres"
    rules = ["local all all " + authentication]
    if has_password or port:
        # A challenge would draw from the request's random stream, on only those replicas that have to connect.
        rules.insert(0, f'local all "{user}" {"password" if has_password else "trust"}')
    statements = _postgresql_statements(database, user, has_port=bool(port))
    single_user = [postgres, "--single", "-F", "-D", "new", "--exit_on_error=on", "template1"]
    initialize = "\n  ".join(
        [
            shlex.join(_initdb(programs, user, locale_name(locale))) + " >/dev/null",
            _piped(statements, single_user) + " >/dev/null",
            _piped(rules, ["cat"]) + " >new/pg_hba.conf",
            _piped(["local /^(.*)$ \\1", f'local root "{user}"'], ["cat"]) + " >new/pg_ident.conf",
        ]
    )
    if has_password:
        initialize += _PROTECT_POSTGRESQL_USER.format(
            variable=PASSWORD_VARIABLE, user=user, single_user=shlex.join(single_user)
        )
    environment = {_PORT_VARIABLE: str(port)} if port else {}
    environment |= {PASSWORD_VARIABLE: public_password} if public_password else {}
    locks = [socket_directory + "/.s.PGSQL.5432.lock", directory + "/data/postmaster.pid"]
    process = Process(
        name="postgresql",
        command=[postgres, "-D", directory + "/data", *options],
        user="postgres",
        environment=environment,
        secret_environment=password_variables(password_file),
        directories=[Directory(directory, "postgres", 0o700), Directory(socket_directory, "postgres")],
        prepare_command=reset_command(directory, initialize) + locks,
        ready_command=[programs + "/pg_isready", "--quiet", "-h", socket_directory, "-d", database],
        # Immediate shutdown: the next start runs the crash recovery, as it does after a domain is destroyed.
        stop_signal="SIGQUIT",
        is_database=True,
    )
    store_options = {"socket_directory": socket_directory, "database": database, "user": user}
    store_options |= {"password_file": password_file} if password_file else {}
    store_options |= {"password": public_password} if public_password else {}
    return process, StoreSpec("postgresql", "postgresql", {**store_options, "data_directory": directory + "/data"})


def _initdb(programs: str, user: str, locale: str) -> list[str]:
    command = [programs + "/initdb", "--no-sync", "--data-checksums"]
    if user == "postgres":
        command.append("--username=spare_superuser")
    if locale != DEFAULT_LOCALE:
        command += ["--encoding=UTF8", "--lc-collate=" + locale, "--lc-ctype=" + locale]
    return [*command, "--locale=C.UTF-8", "--wal-segsize=1", "--auth=peer", "new"]


def _postgresql_statements(database: str, user: str, has_port: bool) -> list[str]:
    """Return what creates the roles and the database."""
    statements = [
        "CREATE ROLE root SUPERUSER LOGIN",
        f'CREATE ROLE "{user}" LOGIN',
        f'ALTER DATABASE postgres OWNER TO "{user}"',
    ]
    if database != "postgres":
        # Renaming saves a copy of the system catalogs, which every start would have to copy again.
        statements.append(f'ALTER DATABASE postgres RENAME TO "{database}"')
    if has_port:
        # Large objects are the only data that a user can store in another's database.
        statements.append("REVOKE ALL ON FUNCTION lo_creat, lo_create, lo_from_bytea FROM PUBLIC")
        if database != "postgres":  # Entry points connect to it to see whether the server is ready.
            statements.append("CREATE DATABASE postgres STRATEGY file_copy")
    return statements


def password_variables(password_file: str) -> dict[str, str]:
    """Return the `secret_environment` of a store's process."""
    return {PASSWORD_VARIABLE: password_file} if password_file else {}


def read_password(options: Mapping[str, Any]) -> str:
    """Return the password with which a store logs in as its `user`, or an empty one."""
    if "password_file" in options:
        return Path(options["password_file"]).read_bytes().decode()
    return str(options.get("password", ""))


def tcp_ports(processes: list[Process]) -> list[int]:
    """Return the TCP ports of the servers among `processes`."""
    return [int(server.environment[_PORT_VARIABLE]) for server in processes if _PORT_VARIABLE in server.environment]


def locale_name(given: str) -> str:
    """Return the one spelling of a locale that images and states use, such as `en_US.UTF-8` for `en_US.utf8`.

    Raises:
        UsageError: the name is malformed, or has another encoding.
    """
    if given in ("C", "POSIX"):
        return "C"
    if found := re.fullmatch(r"(C|[a-z]{2,3}_[A-Z]{2})\.(?i:utf-?8)", given):
        return found[1] + ".UTF-8"
    raise UsageError(f"{given!r} is not a supported locale: use C, C.UTF-8, or a name such as en_US.UTF-8")


def replace_template(data_directory: Path, recovered: Path) -> None:
    """Make the next start of a server recover a copy of a former data directory, instead of starting empty.

    The copy may come from a faulty domain, so its links and its configuration files are not used.
    """
    template = data_directory.with_name("template")
    owner, configuration = template.stat(), {path: path.read_bytes() for path in template.glob("*.conf")}
    shutil.rmtree(template)

    def unwanted(directory: str, names: list[str]) -> list[str]:
        return [name for name in names if name.endswith((".conf", ".pid")) or Path(directory, name).is_symlink()]

    shutil.copytree(recovered, template, ignore=unwanted)
    for path, content in configuration.items():
        path.write_bytes(content)
    for path in (template, *template.rglob("*")):
        os.chown(path, owner.st_uid, owner.st_gid)
    template.chmod(0o700)


def reset_command(directory: str, initialize: str) -> list[str]:
    """Return the command that resets the data directory, unless `KEEPS_DATA_VARIABLE` is set.

    It also deletes any files appended as arguments. These are stale lock files: after a restart, the process id in one
    may belong to another process.
    """
    script = _PREPARE.format(directory=shlex.quote(directory), initialize=initialize, keeps_data=KEEPS_DATA_VARIABLE)
    return ["/bin/sh", "-ec", script + 'rm -f "$@"\n', "prepare"]


def _piped(lines: list[str], command: list[str]) -> str:
    return "{} | {}".format(shlex.join(["printf", "%s\\n", *lines]), shlex.join(command))


def _merge(defaults: Mapping[str, str], custom: Mapping[str, str], required: Mapping[str, str]) -> dict[str, str]:
    for name in custom:
        if name in required:
            raise UsageError(f"the database setting {name} cannot be changed: replication depends on it")
    return {**defaults, **custom, **required}


def _account_name(database: str, user: str, port: int) -> str:
    """Check both names, and return the one that `user` has in the server."""
    for name in (database, user):
        if not re.fullmatch(r"[A-Za-z_][A-Za-z0-9_-]{0,31}", name):
            raise UsageError(f"{name!r} is not a valid database or user name: use up to 32 letters, digits, _ and -")
    if user in ("root", "mysql", "postgres") and not port:
        raise UsageError(f"the user {user} administers the database server; run the service as another user")
    return _ROOT_STAND_IN if user == "root" else user
