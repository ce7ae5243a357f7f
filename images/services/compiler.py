"""Compiles a checked service description into an image recipe and the adapter's `/etc/spare/service.json`."""

import os
import shlex
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

from msgspec import structs

from exec_wrapper.protocol import description as guest
from exec_wrapper.protocol import groups
from exec_wrapper.protocol.image_interface import CONTAINER_DIGEST_PATH, OUTSIDE_DOMAIN_VARIABLE
from exec_wrapper.protocol.sql.signing import PUBLIC_KEY
from exec_wrapper.stores.files.selection import FILE_ENDINGS, SQLITE_ENDINGS
from exec_wrapper.stores.redis import server as redis
from exec_wrapper.stores.sql_servers import locale_name, mariadb_server, postgresql_server
from images.containers.guest_description import STAGED_FILES, in_container, with_container_defaults
from images.errors import RecipeInvalid
from images.generated_secrets import UNUSED_BY_SERVICES
from images.java_agent.installation import with_agent
from images.manifest import FINE_TIMES
from images.overlay import GUEST_ROOT, WHEELS_ROOT
from images.recipe import ContainerLayer, ImageDefinition, Recipe, RecipeFile, RecipeStep, WrappedService
from images.services import outside
from images.services.databases import host_steps, public_password, script_files, script_steps, sql_databases, tcp_port
from images.services.front_key import VERIFYING_PACKAGE, public_half
from images.services.gateway import guest_rule, public_keys, single_kind_rules
from images.services.nfs_image import define_nfs
from images.services.private_files import PrivateFiles
from images.services.schema import (
    FRONT_KEY,
    SECRETS_DIRECTORY,
    SERVICE_USER,
    Command,
    Database,
    File,
    Periodic,
    Redis,
    ServiceDescription,
    Step,
)
from images.services.secrets import SALT, ensure_secrets
from images.services.variable_files import is_variable_file
from images.services.web_presets import setting_text, socket_address, web_tier
from images.services.worker_presets import guest_daemons, guest_workers, runner_files
lazy from exec_wrapper.adapters.sql.server import sql_server

READ_METHODS: Final = ("GET", "HEAD")
_SCRATCH: Final = ("/tmp", "/var/tmp")  # noqa: S108 - in the guest
_DISPOSABLE: Final = ("/dev/shm", "/var/log")  # noqa: S108 - in the guest
_BASE_PACKAGES: Final = ("busybox-static", "python3")
_DATABASE_PACKAGES: Final = {
    "mariadb": ("mariadb-server", "python3-pymysql"),
    "postgresql": ("postgresql", "python3-psycopg2"),
}
# The clients of MariaDB 11 demand TLS even on a Unix socket, and the server has none; see `sql_servers`.
_WITHOUT_TLS: Final = "[client]\nloose-skip-ssl\n"
_MARIADB_11_CLIENT_FILES: Final = {"/etc/mysql/conf.d/spare.cnf": _WITHOUT_TLS}
_MARIADB_HOME: Final = "/usr/local/lib/spare-mariadb"
"""A container sees this directory. Its clients read `my.cnf` there, wherever their distribution keeps its own."""
_MARIADB_11_CLIENT_VARIABLES: Final = {"MARIADB_TLS_DISABLE_PEER_VERIFICATION": "1"}
_FORKING_SERVERS: Final = ("/usr/bin/gunicorn", "/usr/bin/unicorn")
"""The presets' servers whose first process never loads the application, and quickly replaces a worker."""
_REDIS_NAMES: Final = {"bookworm": "redis", "trixie": "valkey"}
"""What the package, the programs and the user of `[redis]` are named after."""
REDIS_COMMAND: Final = "redis-cli"
"""The management command that `[redis]` adds."""
_SKIPPED_SOURCES: Final = frozenset({".git", "__pycache__"})
_ENTRY: Final = 'exec python3 -m exec_wrapper.adapters serve --link "$SPARE_LINK" --image "$SPARE_IMAGE"'

_CLEAN_UP: Final = f"""\
rm -rf {" ".join(UNUSED_BY_SERVICES)}
rm {SECRETS_DIRECTORY}/{SALT}
chown -R root:{SERVICE_USER} {SECRETS_DIRECTORY}
chmod -R u=rwX,g=rX,o= {SECRETS_DIRECTORY}
"""
# Like a domain, the steps get only a loopback interface: installers try to phone home, and request their own site.
_SET_UP: Final = (
    f"{OUTSIDE_DOMAIN_VARIABLE}=1 unshare --net --ipc --uts sh -ec "
    "'busybox ip link set lo up; busybox hostname spare; exec python3 -m exec_wrapper.adapters setup'"
)
# `initdb` gives an object id to each installed locale, and states depend on those ids. So an image gets only its own.
_COMPILE_LOCALE: Final = """\
if [ ! -f /usr/share/i18n/locales/{language} ]; then
  echo "E: Debian has no locale {language}.UTF-8; correct locale under [postgresql]"
  exit 1
fi
localedef --inputfile={language} --charmap=UTF-8 {language}.UTF-8
"""
# A daemon's /proc is read-only, so this module fails. cron would then skip every job, and tell only syslog.
_DISABLE_LOGIN_IDS: Final = "sed -i '/pam_loginuid\\.so/s/^/# Disabled by SPARE: /' /etc/pam.d/*"
_IS_NAMED_LIKE_FILE: Final = f'case "$directory" in *{"|*".join(SQLITE_ENDINGS)}) true;; *) false;; esac'
_OWN_STATE: Final = f"""\
for directory in {{directories}}; do
  if [ -L "$directory" ]; then
    echo "E: the state directory $directory is a symbolic link; name its target, $(readlink -m "$directory")"
    exit 1
  fi
  if [ -f "$directory" ] || ( [ ! -e "$directory" ] && {_IS_NAMED_LIKE_FILE} ); then
    # SQLite creates its journal beside the file, and other programs replace the file by renaming another.
    mkdir -p "$(dirname "$directory")"
    for path in "$(dirname "$directory")" "$directory" "$directory-wal" "$directory-shm" "$directory-journal"; do
      [ ! -e "$path" ] || chown {SERVICE_USER}:{SERVICE_USER} "$path"
    done
    continue
  fi
  mkdir -p "$directory"
  chown -R {SERVICE_USER}:{SERVICE_USER} "$directory"
done
"""


def define_service(
    service: ServiceDescription,
    directory: Path,
    secrets_directory: Path,
    container: ContainerLayer | None = None,
    cell_files: Sequence[Path] = (),
) -> ImageDefinition:
    """Return what the image builder needs for a checked description. Missing secrets are generated.

    Args:
        directory: where the description's `source` files and `requirements` are.
        secrets_directory: holds the secrets of this site.
        container: the image of `[container]`, with which the description has been resolved.
        cell_files: further cell files, besides those in the directories that the build reads.

    Raises:
        RecipeInvalid: a secret is unusable, or a source has a key of a cell.
        OSError: a source cannot be read, or a secret cannot be written.
    """
    if service.nfs is not None:
        return define_nfs(service, service.nfs, directory, secrets_directory)
    _refuse_private_sources(service, directory, secrets_directory, cell_files)
    for (*_, key, variable), name in service.secret_variables.items():
        if name not in service.secrets and not (secrets_directory / name).is_file():
            message = f"{secrets_directory} lacks the file that `{key}` names for {variable}."
            raise RecipeInvalid(message, "Create it, or list its name in `secrets` to have it generated.")
    secrets = ensure_secrets(secrets_directory, service.secrets, service.secret_variables.values())
    if service.served_database:
        secrets[PUBLIC_KEY] = public_half(secrets.pop(FRONT_KEY))
    keys, hosts = public_keys(secrets_directory) if service.has_rules else (), outside.hosts(service, "https")
    certificate = outside.certificate_for(hosts, secrets_directory).read_text(encoding="ascii") if hosts else ""
    recipe = compile_recipe(service, directory, keys, certificate)
    if container is not None:
        files = (*recipe.files, RecipeFile(CONTAINER_DIGEST_PATH, container.origin.digest))
        recipe = structs.replace(recipe, files=files, disk_mib=recipe.disk_mib + container.size_mib)
    if service.java or (container and container.has_jvm):
        recipe = with_agent(recipe, certificate and outside.authority_of(certificate), container is not None)
    lock = _npm_lock(service)
    command_timeout_s = max((command.timeout_s for command in service.command), default=0)
    wrapped = WrappedService(
        secrets,
        service.request_timeout_s,
        command_timeout_s,
        lock.path if lock else "",
        executes_groups(service),
        url=service.url,
        keeps_server=service.is_kept,
    )
    return ImageDefinition(service.name, recipe, None, False, directory, wrapped, container)


def compile_recipe(
    service: ServiceDescription, directory: Path, gateway_keys: Sequence[str] = (), certificate: str = ""
) -> Recipe:
    """Return the image recipe of a checked description, given its gateway's public keys and its hosts' certificate."""
    web = web_tier(service)
    database_packages = [package for kind in sql_databases(service) for package in _DATABASE_PACKAGES[kind]]
    database_packages += [f"{_REDIS_NAMES[service.release]}-server"] if service.redis is not None else []
    database_packages += [VERIFYING_PACKAGE] if service.served_database else []
    database_packages += ["tzdata"] if service.mariadb and service.container else []
    description = compile_description(service, gateway_keys)
    has_daemons = description.daemons or (description.container and description.container.runs_daemons)
    has_files = any(store.kind == "files" for store in description.stores)
    generated = {**web.files, str(guest.DESCRIPTION_PATH): description.to_json()}
    generated |= runner_files(service)
    generated |= _MARIADB_11_CLIENT_FILES if _has_mariadb_11(service) else {}
    generated |= {f"{_MARIADB_HOME}/my.cnf": _WITHOUT_TLS} if service.mariadb and service.container else {}
    return Recipe(
        name=service.name,
        summary=service.summary,
        release=service.release,
        entry=_ENTRY,
        memory_mib=service.memory_mib,
        disk_mib=service.disk_mib,
        # Sorted, because the list is the key of the package layer.
        packages=tuple(
            sorted({*_BASE_PACKAGES, *web.packages, *database_packages, *service.packages, *outside.packages(service)})
        ),
        kernel_package="linux-image-cloud-amd64",
        modules=("virtio_pci", "virtio_blk", "virtio_console", "virtio_rng", "ext4"),
        # The hypervisor confines the guest. See also `images.build`.
        cmdline="mitigations=off apparmor=0 audit=0 cryptomgr.notests no_timer_check spare.restorable=1"
        + (f" {FINE_TIMES}" if has_files or has_daemons else ""),
        project_packages=("exec_wrapper",),
        requirements=service.requirements,
        files=(
            *(RecipeFile(path, content) for path, content in generated.items()),
            *script_files(service),
            *outside.files(service, certificate),
            *(
                structs.replace(compiled, path=STAGED_FILES + compiled.path) if service.container else compiled
                for file in filter(None, (*service.file, _npm_lock(service)))
                for compiled in _recipe_files(file, directory)
            ),
        ),
        steps=(
            RecipeStep("preparing the root file system", _CLEAN_UP),
            *_directory_steps(service, directory),
            *_locale_steps(service),
            *host_steps(service),
            *outside.steps_before_set_up(service),
            RecipeStep("setting the service up", _SET_UP),
            *([RecipeStep("letting daemons open sessions", _DISABLE_LOGIN_IDS)] if service.daemon else []),
            *outside.sendmail_steps(service),
            *outside.steps_after_set_up(
                service, [guest.CONTAINER_ROOT] if service.container else state_directories(service)
            ),
        ),
        not_reproducible=("/* # set-up steps use the real time, random values and the site's secrets",),
    )


def compile_description(service: ServiceDescription, gateway_keys: Sequence[str] = ()) -> guest.Description:
    """Return the generic adapter's runtime description for a checked `service.toml`.

    One with `[container]` must have been resolved; see `images.containers.configuration`.
    """
    if service.is_kept:
        service = structs.replace(service, reads=[])
    if (container := service.container) is None:
        return _describe(service, gateway_keys)
    return in_container(_describe(with_container_defaults(service, container), gateway_keys), service, container)


def _describe(service: ServiceDescription, gateway_keys: Sequence[str]) -> guest.Description:
    web = web_tier(service)
    databases = [
        database_server(kind, database, service.release, service.container is not None)
        for kind, database in sql_databases(service).items()
    ]
    restarts_often = service.outside and not service.reads
    application = [*_own_processes(service), *(map(_forking, web.processes) if restarts_often else web.processes)]
    directories = state_directories(service)
    own_state = guest.Step("preparing the state directories", _OWN_STATE.format(directories=shlex.join(directories)))
    own_steps = [] if service.container else [own_state]  # A container's volumes keep their owners.
    steps_before = [_step(service, step) for step in service.step if step.before_start]
    steps_after = [_step(service, step) for step in service.step if not step.before_start]
    description = guest.Description(
        name=service.name,
        http_address=web.address,
        https_address=web.https_address,
        host=urlsplit(service.url).netloc,
        environment=_environment(service),
        secret_environment=service.secret_environment,
        processes=[*(server for server, _ in databases), *application],
        barrier=web.barrier if web.address else None,
        request_timeout_ms=service.request_timeout_s * 1000,
        stores=[*(store for _, store in databases), *(_file_store(service, path) for path in directories)],
        refusals=[_refusal(rule) for rule in service.refuse],
        warm_up=[_request(service, path) for path in service.warm_up],
        periodic=[_periodic(service, periodic) for periodic in service.periodic],
        commands=[_command(command) for command in service.command],
        steps_before_start=[*own_steps, *steps_before, *own_steps],
        steps_before_application=list(script_steps(service)),
        steps_after_start=[*steps_after, *own_steps, *web.checks],
        read_prefixes=read_prefixes(service),
        lane_directories=_lane_directories(service) if service.reads else [],
        scratch_directories=[*_SCRATCH, *_DISPOSABLE],
        disk_mib=service.disk_mib,
        dropped_headers=[*web.dropped_headers, *service.replies.drop_headers],
        framings=list(service.replies.framing),
        fixed_addresses=service.fixed_addresses,
        keeps_server=service.is_kept,
        has_one_worker=web.has_one_worker,
        has_own_network=True,
        excluded_paths=[] if service.container else _outside_of(directories, service.state_exclude),
        leaves_smtp_port=service.mail is None and bool(service.process),
        workers=list(guest_workers(service)),
        daemons=list(guest_daemons(service)),
        outside=[guest_rule(rule) for rule in single_kind_rules(service.outside)],
        gateway_keys=list(gateway_keys),
        outside_address=outside.ADDRESS if service.outside else guest.Description.outside_address,
        outside_certificate=outside.CERTIFICATE_PATH if outside.hosts(service, "https") else "",
    )
    return description if service.redis is None else _with_redis(description, service.redis, service.release)


def _outside_of(directories: Sequence[str], patterns: Sequence[str]) -> list[str]:
    return [pattern for pattern in patterns if not pattern.startswith(tuple(f"{top}/" for top in directories))]


def _with_redis(description: guest.Description, preset: Redis, release: str) -> guest.Description:
    """Add the store, its processes, its client, and the job that deletes expired keys."""
    name = _REDIS_NAMES[release]
    processes, store = redis.redis_server(
        f"/usr/bin/{name}-server", name, code_directory=GUEST_ROOT, password_file=_password_file(preset)
    )
    client = guest.Command(REDIS_COMMAND, [f"/usr/bin/{name}-cli", "-e"], SERVICE_USER)
    for_client = {"REDISCLI_AUTH": preset.password} if preset.password else {}
    expiry = guest.Periodic("redis-expiry", preset.expire_every_s, command=[REDIS_COMMAND, redis.EXPIRE])
    return replace(
        description,
        environment={"REDIS_URL": f"redis://{redis.HOST}:{redis.PORT}/0", **description.environment},
        secret_environment={**for_client, **description.secret_environment},
        processes=[*processes, *description.processes],
        stores=[*description.stores, store],
        commands=[*description.commands, client],
        periodic=[*description.periodic, expiry],
    )


def _forking(process: guest.Process) -> guest.Process:
    """Keep the first process of a preset's server through frequent restarts, if it cannot remember any state."""
    is_forking = not process.root and process.command[0] in _FORKING_SERVERS
    return replace(process, replace_workers=True) if is_forking else process


def read_prefixes(service: ServiceDescription) -> list[str]:
    """Return the beginnings of the requests that are first tried in a lane."""
    methods = {prefix: [""] if " " in prefix else [f"{method} " for method in READ_METHODS] for prefix in service.reads}
    return [method + prefix for prefix in service.reads for method in methods[prefix]]


def executes_groups(service: ServiceDescription) -> bool:
    """Return whether writes may be grouped: nothing must happen between two, and no read may look like one."""
    has_similar_reads = any(prefix.encode().startswith(groups.METHODS) for prefix in read_prefixes(service))
    return not (service.served_database or has_similar_reads or service.is_kept)


def database_server(
    kind: str, database: Database, release: str = "bookworm", has_container: bool = False
) -> tuple[guest.Process, guest.StoreSpec]:
    """Return the process and the store of the preset `kind` in a Debian release.

    Raises:
        UsageError: the name, the locale or a setting is not allowed.
    """
    settings = {name: setting_text(value) for name, value in database.settings.items()}
    if database.serve:
        return sql_server(database.database, SECRETS_DIRECTORY, settings, release=release, locale=database.locale)
    user, port = database.user or SERVICE_USER, tcp_port(kind, database, has_container)
    if kind == "postgresql":
        password = public_password(database, has_container)
        server = partial(postgresql_server, locale=database.locale, public_password=password)
    else:
        server = partial(mariadb_server, has_time_zones=has_container)
    return server(database.database, user, settings, release=release, port=port, password_file=_password_file(database))


def _password_file(store: Database | Redis) -> str:
    return f"{SECRETS_DIRECTORY}/{store.password}" if store.password else ""


def file_endings(service: ServiceDescription | None = None) -> tuple[str, ...]:
    """Return the endings that make a missing path in `state` a file: for `service`, or else for any service."""
    return SQLITE_ENDINGS if service is not None and service.container is None else FILE_ENDINGS


def state_directories(service: ServiceDescription) -> list[str]:
    """Return the directories that are stores: those in `state`, plus preset directories that none of them contains."""
    presets = (path for path in web_tier(service).state if not any(map(Path(path).is_relative_to, service.state)))
    return [*service.state, *presets]


def split_refusal(rule: str) -> tuple[str, str]:
    """Return the method of a `refuse` rule (empty: any) and its regular expression."""
    method, blank, pattern = rule.partition(" ")
    return (method, pattern) if blank and method.isalpha() and method.isupper() else ("", rule)


def source_files(source: Path) -> Iterator[Path]:
    """Yield every entry below a source directory that is not itself a directory, in a fixed order."""
    for entry in sorted(source.iterdir()):
        if entry.name in _SKIPPED_SOURCES:
            continue
        if entry.is_dir() and not entry.is_symlink():
            yield from source_files(entry)
        else:
            yield entry


def _refuse_private_sources(
    service: ServiceDescription, directory: Path, secrets_directory: Path, cell_files: Sequence[Path]
) -> None:
    """Raise `RecipeInvalid` if a checked description would copy one of the `PrivateFiles`, or a `.env` unasked."""
    private = PrivateFiles(directory, cell_files)
    names = [file.source for file in (*service.file, *script_files(service), _npm_lock(service)) if file]
    secrets = {*service.secrets, *service.secret_variables.values()} - {FRONT_KEY}  # Only its public half is copied.
    sources = [directory / name for name in (*names, service.requirements) if name]
    sources += filter(os.path.islink, (secrets_directory / name for name in sorted(secrets)))
    trees = {source: list(source_files(source)) if source.is_dir() else [source] for source in sources}
    copied = [file for files in trees.values() for file in files]
    for parent in {path.parent for path in (*copied, *map(Path, map(os.path.realpath, copied)))}:
        private.examine(parent)
    for source, files in trees.items():
        if found := next((file for file in files if private.has(file, is_named=file == source)), None):
            message = f"{found} has a key, a password or the data of a cell, and must not enter the image."
            raise RecipeInvalid(message, "Copy only the application's own files, or move this one away.")
        unnamed = (file for file in files if file not in trees)
        if found := next((file for file in unnamed if is_variable_file(file.relative_to(source))), None):
            hint = "Move it away. If the application needs it, give it a [[file]] of its own."
            raise RecipeInvalid(f"{found} may have passwords, and would enter the image with its directory.", hint)


def empty_directories(source: Path) -> Iterator[Path]:
    """Yield the innermost directories below a source that hold nothing to copy, in a fixed order."""
    for entry in sorted(source.iterdir()) if source.is_dir() else ():
        if entry.name not in _SKIPPED_SOURCES and entry.is_dir() and not entry.is_symlink():
            yield from [entry] if _SKIPPED_SOURCES.issuperset(os.listdir(entry)) else empty_directories(entry)


def _directory_steps(service: ServiceDescription, directory: Path) -> Iterator[RecipeStep]:
    """Yield a step that creates the sources' empty directories where nothing exists. The overlay holds only files."""
    root = STAGED_FILES if service.container else ""
    paths = [
        f"{root}{file.path}/{path.relative_to(directory / file.source)}"
        for file in service.file
        if file.source is not None
        for path in empty_directories(directory / file.source)
    ]
    if paths:
        script = f'for path in {shlex.join(paths)}; do [ -e "$path" ] || [ -L "$path" ] || mkdir -p "$path"; done'
        yield RecipeStep("creating empty directories", f"umask 022; {script}")


def _npm_lock(service: ServiceDescription) -> File | None:
    node = service.node
    return File(os.path.join(node.directory, "package-lock.json"), source=node.lock) if node and node.lock else None


def _locale_steps(service: ServiceDescription) -> Iterator[RecipeStep]:
    """Yield a step that compiles PostgreSQL's locale. Its source is in `locales`, a dependency of that server."""
    if service.postgresql and (language := locale_name(service.postgresql.locale).partition(".")[0]) != "C":
        yield RecipeStep("compiling the database's locale", _COMPILE_LOCALE.format(language=language))


def _has_mariadb_11(service: ServiceDescription) -> bool:
    return service.mariadb is not None and service.release != "bookworm"


def _lane_directories(service: ServiceDescription) -> list[str]:
    """Return the scratch and socket directories, each before those that it contains."""
    processes = (*_own_processes(service), *web_tier(service).processes)
    return sorted({*_SCRATCH, *(directory.path for process in processes for directory in process.directories)})


def _environment(service: ServiceDescription) -> dict[str, str]:
    environment = {
        "SITE_URL": service.url,
        "STATE_DIRECTORIES": ":".join(service.state),
        "PYTHONDONTWRITEBYTECODE": "1",
    }
    if any(worker.preset == "celery" for worker in service.worker):
        environment["SPARE_CELERY_WORKER"] = "1"  # See _spare_celery.py.
    if outside.hosts(service, "https"):
        environment["NODE_EXTRA_CA_CERTS"] = outside.AUTHORITY_PATH
    if password := public_password(service.postgresql, service.container is not None):
        environment["PGPASSWORD"] = password
    if service.mariadb and service.container:
        environment |= {**_MARIADB_11_CLIENT_VARIABLES, "MARIADB_HOME": _MARIADB_HOME}
    elif _has_mariadb_11(service):
        environment |= _MARIADB_11_CLIENT_VARIABLES
    environment |= {**web_tier(service).environment, **service.environment}
    if service.requirements is not None:
        environment["PYTHONPATH"] = ":".join(filter(None, (environment.get("PYTHONPATH"), WHEELS_ROOT)))
    return environment


def _recipe_files(file: File, directory: Path) -> Iterator[RecipeFile]:
    if file.source is None:
        yield RecipeFile(file.path, file.content, mode=file.mode or "0644")
        return
    source = directory / file.source
    for path in source_files(source) if source.is_dir() else (source,):
        mode = file.mode or ("0755" if path.stat().st_mode & 0o100 else "0644")
        target = Path(file.path) / path.relative_to(source)
        yield RecipeFile(str(target), source=os.fspath(Path(file.source) / path.relative_to(source)), mode=mode)


def _own_processes(service: ServiceDescription) -> Iterator[guest.Process]:
    for process in service.process:
        has_unix_socket, user = process.ready.startswith("/"), process.user or SERVICE_USER
        yield guest.Process(
            name=process.name,
            command=process.command,
            user=user,
            working_directory=process.directory or "/",
            directories=[guest.Directory(os.path.dirname(process.ready), user)] if has_unix_socket else [],
            prepare_command=["rm", "-f", process.ready] if has_unix_socket else [],
            ready_address=socket_address(process.ready),
            replace_workers=process.replace_workers,
            preload=process.preload,
        )


def _command(command: Command) -> guest.Command:
    user, directory = command.user or SERVICE_USER, command.directory or "/"
    return guest.Command(command.name, command.command, user, {}, directory, command.timeout_s * 1000)


def _step(service: ServiceDescription, step: Step) -> guest.Step:
    """Compile a setup step. If its user can read the secrets, it gets each as a variable in upper case."""
    names = service.secrets if service.container or step.user in (None, "root", SERVICE_USER) else []
    names = [name for name in names if name != FRONT_KEY or not service.served_database]
    # Put the exports on the script's first line, so that the shell reports the script's own line numbers.
    exports = "".join(f'export {name.upper()}="$(cat {SECRETS_DIRECTORY}/{name})"; ' for name in names)
    return guest.Step(step.name, exports + step.run, step.user or "root")


def _file_store(service: ServiceDescription, path: str) -> guest.StoreSpec:
    patterns = [entry.removeprefix(path) for entry in service.state_exclude if entry.startswith(path + "/")]
    options = {"path": path, **({"exclude": patterns} if patterns else {})}
    # The name is part of every state and update. It depends on the path alone, so the list may be reordered.
    return guest.StoreSpec("files", path.strip("/").replace("/", "-"), options)


def _refusal(rule: str) -> guest.Refusal:
    method, pattern = split_refusal(rule)
    return guest.Refusal(method=method, target=pattern)


def _request(service: ServiceDescription, path: str) -> guest.Request:
    headers = {"X-Forwarded-For": "127.0.0.1", "X-Forwarded-Proto": urlsplit(service.url).scheme}
    return guest.Request(path, headers=headers)


def _periodic(service: ServiceDescription, periodic: Periodic) -> guest.Periodic:
    request = None if periodic.path is None else _request(service, periodic.path)
    return guest.Periodic(periodic.path or shlex.join(periodic.command), periodic.every_s, request, periodic.command)
