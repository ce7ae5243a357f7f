"""Converts the services of PostgreSQL, MariaDB, MySQL and Redis into the sections that run Debian's servers."""

import posixpath
import re
import shlex
from collections.abc import Iterator
from typing import Any, Final
from urllib.parse import unquote

from exec_wrapper.errors import UsageError
from exec_wrapper.stores.sql_servers import locale_name
from images.services.compiler import database_server
from images.services.databases import script_variables
from images.services.schema import Database, SqlName
from replica_manager.services.compose.draft import Draft, checked, option_values, simple_commands
from replica_manager.services.compose.forms import command_of, port_range, split_words
from replica_manager.services.compose.mounts import granted_content, is_within
from replica_manager.services.compose.network import URL, host_names
from replica_manager.services.compose.notes import Refusal
from replica_manager.services.compose.roles import Image, image_of

_SERVERS: Final = {
    "bookworm": {"postgresql": "PostgreSQL 15", "mariadb": "MariaDB 10.11", "redis": "Redis 7.0"},
    "trixie": {"postgresql": "PostgreSQL 17", "mariadb": "MariaDB 11.8", "redis": "Valkey 8.1"},
}
_NEWEST: Final = {"postgres": 17, "mariadb": 11, "redis": 7, "valkey": 8}
_PROGRAMS: Final = re.compile(r"postgres|mysqld|mariadbd|(redis|valkey|keydb|redict)-server")
_LOGIN_ENDINGS: Final = {"user": "user(name)?", "password": "pass(word)?|pwd", "database": "name|db|db_?name|database"}
_INIT: Final = "/docker-entrypoint-initdb.d"
_KEPT_SETTINGS: Final = re.compile(
    "character_set_server|collation_server|sql_mode|default_time_zone|lower_case_table_names|group_concat_max_len"
    "|transaction_isolation|explicit_defaults_for_timestamp|(innodb_)?ft_m.._(word_len|token_size)|innodb_strict_mode"
    "|timezone|datestyle|intervalstyle|search_path|default_text_search_config|standard_conforming_strings"
    "|bytea_output|max_locks_per_transaction|init_connect|(skip_)?character_set_client_handshake"
)
"""Settings that change the results of queries. The others tune a server for its former machine, or are MySQL's own."""


def convert_stores(draft: Draft, stores: dict[str, str]) -> None:
    """Convert the services `stores`, which are given with the names of their sections."""
    images = {name: image_of(draft.project, draft.project.services[name]) for name in stores}
    release = "trixie" if any(_is_newer(stores[name], images[name]) for name in stores) else "bookworm"
    draft.description["release"] = release
    for name, kind in stores.items():
        server = _Server(draft, name, kind, images[name])
        former = ":".join(filter(None, (images[name].product, images[name].tag)))
        draft.notes.add("converted", name, "", f"[{kind}], with Debian's {_SERVERS[release][kind]} instead of {former}")
        for key, convert in (
            ("image", server.convert_image),
            ("environment", server.convert_environment),
            ("command", server.convert_command),
            ("volumes", server.convert_mounts),
        ):
            with draft.notes.at(name, key):
                convert()
        server.report_unused()


def _major(image: Image) -> int | None:
    found = re.search("pg([0-9]+)", image.tag) or re.match("([0-9]+)", image.tag)
    return int(found[1]) if found else None


def _is_newer(kind: str, image: Image) -> bool:
    """Return whether a PostgreSQL or MariaDB image is newer than bookworm's. A tag without a version is."""
    newest = 15 if kind == "postgresql" else 10 if image.product == "mariadb" else None
    return newest is not None and (_major(image) or newest + 1) > newest


class _Server:
    """Converts one database service. `_unused` has those of its variables that no step has taken yet."""

    def __init__(self, draft: Draft, name: str, kind: str, image: Image) -> None:
        self._draft, self._name, self._kind, self._image = draft, name, kind, image
        self._service = draft.project.services[name]
        self._unused: dict[str, str] = dict(self._service["environment"])
        self._section: dict[str, Any] = draft.description.setdefault(kind, {"host": name})

    def _warn(self, key: str, text: str) -> None:
        self._draft.notes.add("check", self._name, key, text)

    def convert_image(self) -> None:
        if (_major(self._image) or 0) > _NEWEST.get(self._image.product, 99):
            self._warn("image", "the cell's server is older; make sure that the application and its data suit it")
        if self._kind == "mariadb" and self._image.product != "mariadb":
            self._warn("image", "the cell runs MariaDB instead of MySQL; make sure that the application supports it")
        if self._draft.take(self._name, "build"):
            self._warn("build", "what its Dockerfile adds is left out; list first-start scripts in `init`")

    def convert_environment(self) -> None:
        if self._kind == "redis":
            self._set_port(self._variable("REDIS_PORT_NUMBER", "VALKEY_PORT_NUMBER"))
            if "bitnami" in self._image.repository:  # The official image ignores these.
                self._set_password(self._variable("REDIS_PASSWORD", "VALKEY_PASSWORD"))
        else:
            self._convert_login()
            self._convert_time_zone()
        if self._kind == "postgresql":
            self._convert_locale()

    def report_unused(self) -> None:
        if self._unused:
            names = [key for key in self._unused if key not in self._draft.environment]
            if len(names) < len(self._unused):
                names.append(f"those that {self._draft.application} has too")
            reason = "the cell sets up its server"
            self._draft.notes.add("dropped", self._name, f"environment: {', '.join(names)}", reason)

    def _variable(self, *names: str) -> str:
        """Take the first of these variables that is set out of `_unused`, and return it. `NAME_FILE` counts too."""
        for name in names:
            if path := self._unused.pop(f"{name}_FILE", ""):
                if not (grant := self._service.get("secrets", {}).get(path)):
                    raise Refusal(f"{name}_FILE is not one of the service's `secrets`; set {name} instead")
                return granted_content(self._draft, "secrets", grant["source"]).decode(errors="replace").strip()
            if value := self._unused.pop(name, ""):
                return value
        return ""

    def _convert_login(self) -> None:
        """Set the section's user and database, preferably to those that the application uses. Note the dump command."""
        if self._kind == "postgresql":
            user = self._variable("POSTGRES_USER", "POSTGRESQL_USERNAME", "POSTGRESQL_USER") or "postgres"
            database = self._variable("POSTGRES_DB", "POSTGRESQL_DATABASE") or user
            self._set_port(self._variable("PGPORT", "POSTGRESQL_PORT_NUMBER"))
        else:
            user = self._variable("MARIADB_USER", "MYSQL_USER") or "root"
            database = self._variable("MARIADB_DATABASE", "MYSQL_DATABASE")
            self._set_port(self._variable("MYSQL_TCP_PORT", "MARIADB_PORT_NUMBER"))
        environments = (self._draft.environment, *self._draft.daemons.values())
        logins = [login for variables in environments for login in self._logins(variables)]
        for key, given in (("database", database), ("user", user)):
            used = {value: variable for what, value, variable in logins if what == key and value}
            if len(used) > 1:
                raise Refusal(
                    f"a cell has one {key}, but {' and '.join(used.values())} differ; use one, or unset the other"
                )
            if not (value := next(iter(used), given)):
                raise Refusal("names no database; set MYSQL_DATABASE to the one that the application uses")
            self._section[key] = checked(value, SqlName, f"the name of the {key}")
            if given and value != given:
                self._warn("environment", f"the cell's only {key} is {value}, from the application's {used[value]}")
        self._convert_password(user, logins)
        database = self._section["database"]
        if self._kind == "postgresql":
            dump = shlex.join(["pg_dump", "-U", user, database])
        else:
            variable = "ROOT_PASSWORD" if user == "root" else "PASSWORD"
            program = "mariadb-dump" if self._image.product == "mariadb" else "mysqldump"
            script = f'MYSQL_PWD="${{MARIADB_{variable}:-$MYSQL_{variable}}}" '
            dump = shlex.join(["sh", "-c", script + shlex.join([program, "-u", user, "--routines", database])])
        self._add_import("--sql", f"exec -T {shlex.quote(self._name)} {dump} >", f"{self._kind}.sql")

    def _convert_password(self, first_user: str, logins: list[tuple[str, str, str]]) -> None:
        """Take the password from the server's variables. Only the application names that of a user from a script."""
        user, password = self._section["user"], ""
        if self._kind == "mariadb" and user == "root":
            password = self._variable("MARIADB_ROOT_PASSWORD", "MYSQL_ROOT_PASSWORD")
        elif self._kind == "mariadb" and user == first_user:
            password = self._variable("MARIADB_PASSWORD", "MYSQL_PASSWORD")
        elif self._kind == "postgresql" and self._variable("POSTGRES_HOST_AUTH_METHOD") == "trust":
            self._section["trust"] = True
            return
        elif user == first_user:
            password = self._variable("POSTGRES_PASSWORD", "POSTGRESQL_PASSWORD")
        used = (value for what, value, _ in logins if what == "password" and value and user != first_user)
        self._set_password(password or next(used, ""))
        if "password" not in self._section and self._kind == "postgresql":
            file = f"{self._kind}_login"
            self._section["password"] = file
            self._draft.description["secrets"] = [file]
            self._warn("environment", f"no password of {user} is known, so logins fail; write it into secrets/{file}")
        elif "password" not in self._section:
            self._warn("environment", f"no password of {user} is known, so a login with one fails; set `password`")

    def _set_password(self, password: str) -> None:
        if password:
            self._section["password"] = self._draft.passwords.add_value(f"{self._kind}_password", password)

    def _logins(self, variables: dict[str, str]) -> Iterator[tuple[str, str, str]]:
        """Yield (a key of `_LOGIN_ENDINGS`, its value, the variable) for each that a program names for this server."""
        hosts = host_names(self._draft, self._name)
        for key, value in variables.items():
            url = URL.search(value)
            if (url["host"] if url else value.partition(":")[0]) not in hosts or re.search("(?i)test|shadow", key):
                continue
            if url:
                yield "user", unquote(url["user"] or ""), key
                yield "password", unquote(url["password"] or ""), key
                yield "database", unquote(url["path"] or ""), key
            if not (prefix := re.fullmatch("(?i)(.+?)(host|hostname|server|url)", key)):
                continue
            for what, ending in _LOGIN_ENDINGS.items():
                if not (url and url["path" if what == "database" else what]):
                    pattern = re.compile(f"(?i){re.escape(prefix[1])}({ending})")
                    yield from ((what, variables[name], name) for name in variables if pattern.fullmatch(name))

    def _convert_time_zone(self) -> None:
        """The zone decides what `NOW()` stores. An option in the command, which is converted later, overrides it."""
        key = "timezone" if self._kind == "postgresql" else "default_time_zone"
        zone = self._variable("TZ").removeprefix(":")
        if zone in ("UTC", "Etc/UTC"):
            return
        if re.fullmatch(r"[A-Z][A-Za-z]+(/[A-Z][\w+-]+)+", zone):
            self._section.setdefault("settings", {})[key] = zone
        elif zone or "/etc/localtime" in self._service.get("volumes", {}):
            advice = f"the cell's server uses UTC unless {key} in `settings` names a zone, such as Europe/Berlin"
            self._warn("environment: TZ" if zone else "volumes: /etc/localtime", advice)

    def _convert_locale(self) -> None:
        """The official image sorts text as en_US does, except on Alpine, whose C library compares code points."""
        words, _ = split_words(self._variable("POSTGRES_INITDB_ARGS"))
        if any("icu" in word for word in words):
            raise Refusal("POSTGRES_INITDB_ARGS asks for ICU, but the cell uses the C library's locales; use --locale")
        given = option_values(words, "--lc-collate") + option_values(words, "--locale")
        if "--no-locale" in words:
            given.append("C")
        locale = next(iter(given), "") or self._variable("LC_ALL", "LC_COLLATE", "LANG") or "en_US.UTF-8"
        try:
            if "alpine" not in self._image.tag or locale == "C":
                self._section["locale"] = locale_name(locale)
        except UsageError as error:
            raise Refusal(f"{error}; correct LANG or POSTGRES_INITDB_ARGS") from None

    def _set_port(self, port: str) -> None:
        if port and self._kind != "redis":
            self._section["port"] = port_range(port)[0]
        elif port not in ("", "6379"):
            raise Refusal("the cell's Redis has the port 6379; use that one, also in the application")

    def convert_command(self) -> None:
        *before, words = simple_commands(self._service) or [[]]
        starts = [index + 1 for index, word in enumerate(words) if _PROGRAMS.fullmatch(posixpath.basename(word))]
        if before or (words and not starts and not words[0].startswith("-")):
            self._warn("command", "its script does not run, because the cell starts its own server")
        dropped = []
        for key, value in _options(words[starts[0] if starts and not words[0].startswith("-") else 0 :]):
            if key in ("p", "port"):
                self._set_port(value)
            elif key == "requirepass" and not re.search(r"\$\(|`", value):
                self._set_password(value)
            elif key in ("user", "aclfile") and self._kind == "redis":
                raise Refusal("the cell's Redis has only the default user; use --requirepass")
            elif key == "loadmodule":
                raise Refusal("the cell's Redis has no modules; remove the option if the application runs without")
            elif not _KEPT_SETTINGS.fullmatch(key):
                dropped.append(key)
            else:
                self._add_setting(key, value)
        if "password" not in self._section and "requirepass" in " ".join(command_of(self._service)):
            self._warn("command", "its password is not known; set `password` under [redis]")
        if dropped:
            self._draft.notes.add(
                "dropped", self._name, f"command: {', '.join(dropped)}", "the cell configures its server"
            )

    def _add_setting(self, key: str, value: str) -> None:
        try:
            database_server(self._kind, Database("site", {key: value}), self._draft.description["release"])
        except UsageError as error:
            self._warn("command", f"{key} is left out: {error}")
            return
        if (not value and key != "sql_mode") or "_0900_" in value:
            self._warn("command", f"{key} is left out, because the cell's server does not take this value")
        else:
            self._section.setdefault("settings", {})[key] = value

    def convert_mounts(self) -> None:
        draft = self._draft
        scripts: dict[str, str] = {}
        files, configs = draft.project.files, draft.project.resources["configs"]
        sources = {target: mount["source"] for target, mount in self._service.get("volumes", {}).items()}
        for target, grant in draft.take(self._name, "configs", {}).items():
            sources[target] = configs.get(grant["source"], {}).get("file", "")
        for target, source in sorted(sources.items()):
            if is_within(target, _INIT) and self._kind != "redis":
                if not source.startswith("/") or not (files.is_file(source) or files.is_directory(source)):
                    raise Refusal(f"{source or target} is not a file or directory here; mount the scripts from one")
                inner = {name: f"{source}/{name}" for name in files.names(source)}
                scripts |= inner if target == _INIT else {posixpath.basename(target): source}
            elif re.search(r"\.(conf|cnf)$|conf\.d|/etc/(mysql|postgres|redis)", target):
                self._warn(
                    f"volumes: {target}", "is not read; a database takes options from `settings` in service.toml"
                )
            elif not re.match("/var/lib/(postgresql|mysql)|/data|/bitnami|/config", target):
                draft.notes.add("dropped", self._name, f"volumes: {target}", "the cell's server does not use it")
        if init := [scripts[name] for name in sorted(scripts) if re.search(r"\.(sh|sql(\.(gz|xz|zst))?)$", name)]:
            self._add_scripts(init)
        if self._kind == "redis":
            name, client = shlex.quote(self._name), f"{self._image.product}-cli"
            # The server's own file may be anywhere, and an old one would be copied if SAVE failed.
            dump = f"exec {name} {client} --rdb /tmp/spare.rdb  # with --askpass if it has a password"
            draft.notes.add("data", self._name, "", dump)
            self._add_import("--redis", f"cp {name}:/tmp/spare.rdb", "redis.rdb")

    def _add_scripts(self, paths: list[str]) -> None:
        for path in paths:
            if not path.endswith((".sh", ".sql", ".sql.gz")):
                raise Refusal(f"{path} must end in .sh, .sql or .sql.gz; unpack or rename it")
            script = self._draft.project.files.read(path).decode(errors="replace") if path.endswith(".sh") else ""
            with self._draft.notes.at(self._name, "environment"):
                self._pass_variables(path, set(re.findall(r"\$\{?(\w+)", script)))
        self._section["init"] = [self._draft.relative(path) for path in paths]

    def _pass_variables(self, path: str, names: set[str]) -> None:
        """Give a script those of the server's own variables that it uses. Any of them may be a password."""
        provided = script_variables(self._kind, Database("site"))
        own = [name for name in self._unused if name in names and name not in provided and self._unused[name]]
        for name in own:
            file = self._draft.passwords.add_value(name, self._unused.pop(name))
            self._section.setdefault("init_secret_environment", {})[name] = file
        if own:
            advice = f"{path} gets {', '.join(own)} from secrets/, but cannot create users or databases; "
            self._warn("environment", advice + "if it only creates those of the application, remove it from `init`")

    def _add_import(self, option: str, command: str, file: str) -> None:
        self._draft.notes.add("data", self._name, "", f"{command} old-data/{file}")
        self._draft.imports.extend([option, f"old-data/{file}"])


def _options(words: list[str]) -> Iterator[tuple[str, str]]:
    """Yield the settings in a server's arguments: `-c NAME=VALUE`, `--name=VALUE`, `--name VALUE` or `--name`."""
    for before, word, following in zip(["", *words], words, [*words[1:], "-"], strict=False):
        if word.startswith("-") and before not in ("--requirepass", "--masterauth"):
            name, sign, value = (following if word == "-c" else word.removeprefix("-c").lstrip("- ")).partition("=")
            name, _, attached = name.partition(" ")
            is_switch = following.startswith("-") and word != "--requirepass"
            value = value if sign else attached or ("ON" if is_switch else following)
            yield name.lower().replace("-", "_"), value
