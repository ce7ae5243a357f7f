"""Builds the description of a compose project, starting with its application."""

import math
import posixpath
import re
from dataclasses import dataclass
from typing import Any, Final

import tomlkit

from images.services.schema import GRACE_S_MAX, Account, GuestDirectory, Line, VariableName
from images.services.secrets import SECRETS_DIRECTORY_NAME, variable_value
from replica_manager.services.compose.draft import Draft, checked, option_values, program_name, simple_commands
from replica_manager.services.compose.forms import Service, command_of, mapping, text
from replica_manager.services.compose.jobs import convert_migrations, convert_worker, share_environment, unfit_workers
from replica_manager.services.compose.limits import ENTRIES_MAX
from replica_manager.services.compose.mounts import convert_mounts
from replica_manager.services.compose.network import convert_health_check, convert_hosts, convert_ports, convert_proxy
from replica_manager.services.compose.notes import Notes, Refusal
from replica_manager.services.compose.passwords import Passwords
from replica_manager.services.compose.project import Project
from replica_manager.services.compose.roles import (
    assign_roles,
    dockerfile_of,
    image_of,
    is_scheduler,
)
from replica_manager.services.compose.stores import convert_stores

_MEMORY_MIB: Final = 1024
_GUEST_MEMORY_MIB: Final = 512
"""What the wrapper, the databases and a job need in addition to the application's own limit."""
_DAEMON_MEMORY_MIB: Final = 256
"""For each daemon without a limit."""
_DEFAULT_CELERY_BEAT: Final = re.compile(
    r"(?m)^(?>.*?\bcelery\b)(?!.*Scheduler)(?!.* (-S|--scheduler)\b).* (beat|--beat|-B)\b"
)
_BUILD_KEYS: Final = ("context", "dockerfile", "dockerfile_inline", "target", "args")
_DROPPED_BUILD_KEYS: Final = re.compile(
    "cache_from|cache_to|no_cache|pull|tags|labels|platforms|network|shm_size|ulimits|isolation|provenance|sbom|x-.*"
)
_WORKER_COUNT: Final = re.compile(
    r"(\b(?:gunicorn|uvicorn|hypercorn|granian|uwsgi|fastapi)\b(?:\\\n|[^;&|\n]){0,2000}?"
    r"[ \0](?:-w|--workers|--processes)[ =\0]?)[0-9]+\b"
)
"""Matches a server's option for its number of workers. The words of a command may be joined by NUL."""
_UWSGI_LIMIT: Final = re.compile(r"(?:--|uwsgi-)(harakiri|max-requests|max-worker-lifetime|reload-on-(?:as|rss))\b")
_WORKER_VARIABLES: Final = ("WEB_CONCURRENCY", "GUNICORN_WORKERS", "UVICORN_WORKERS", "UWSGI_PROCESSES")
_ONE_WORKER: Final = "now starts one worker process, because a replica executes writes one at a time"


@dataclass(frozen=True, slots=True)
class Choices:
    """What the operator has decided; by default, the conversion finds out."""

    application: str = ""
    without: tuple[str, ...] = ()
    port: int | None = None


def convert(project: Project, name: str, site: str, choices: Choices, notes: Notes) -> Draft | None:
    """Return the description `name` for the directory `site`, or None if no application can be wrapped.

    The description is complete only if `notes` has no refusal.
    """
    application, roles = assign_roles(project, choices.application, choices.without, notes)
    if not application:
        return None
    service = project.services[application]
    description = {"name": name, "container": {}}
    draft = Draft(project, application, site, notes, Passwords(project), description, dict(service["environment"]))
    if draft.passwords.count > ENTRIES_MAX:
        notes.refuse_alone(
            "", "services", f"have more than {ENTRIES_MAX} passwords; pass them as files, under `secrets`"
        )
        return None

    def having(role: str) -> list[str]:
        return [name for name in roles if roles[name] == role]

    stores: dict[str, str] = {name: role for name, role in roles.items() if role in ("postgresql", "mariadb", "redis")}
    unpublished = [worker for worker in having("worker") if not project.services[worker].get("ports")]
    causes = unfit_workers(draft, unpublished, "redis" in stores.values())
    roles |= dict.fromkeys(causes, "daemon")
    for daemon in having("daemon"):
        if _is_switched_off(project.services[daemon]):
            notes.leave_out(daemon, "the project starts no container for it")
        else:
            draft.daemons[daemon] = project.services[daemon]["environment"]
    workers, once, proxies = having("worker"), having("once"), having("proxy")
    draft.writers.extend([application, *workers, *draft.daemons, *proxies])
    for job in (*workers, *once):
        share_environment(draft, job)
    _convert_application(draft, proxies, choices)
    convert_stores(draft, stores)
    convert_migrations(draft, once)
    for worker in workers:
        with notes.at(worker, "command"):
            convert_worker(draft, worker)
    daemons = {daemon: _convert_daemon(draft, daemon, causes.get(daemon, "")) for daemon in draft.daemons}
    for proxy in proxies:
        with notes.at(proxy, "configuration"):
            convert_proxy(draft, proxy)
    convert_mounts(draft, [application, *workers, *once, *daemons])
    convert_hosts(draft, [application, *stores])
    _convert_environment(draft, daemons)
    for converted in (application, *stores, *workers, *once, *daemons):
        draft.report_unused(converted)
    return draft


def render(description: dict[str, Any]) -> str:
    """Return the description as TOML."""
    document = tomlkit.document()
    document.add(
        tomlkit.comment("Converted from a compose project. Later changes to its compose files have no effect.")
    )
    document.add(tomlkit.comment("`spare service check` finds mistakes in this file."))

    def is_table(value: Any) -> bool:
        return isinstance(value[0] if isinstance(value, list) else value, dict)

    # In TOML, plain keys must precede the tables.
    for key in sorted(description, key=lambda key: is_table(description[key])):
        document[key] = description[key]
    return re.sub(r"(?<!\\)((?:\\\\)*)\\e", r"\1\\u001b", tomlkit.dumps(document))  # TOML 1.0 has no \e.


def _is_switched_off(service: Service) -> bool:
    return str(service.get("scale", service.get("deploy", {}).get("replicas"))) == "0"


def _convert_application(draft: Draft, proxies: list[str], choices: Choices) -> None:
    name, notes, container = draft.application, draft.notes, draft.description["container"]
    service, checked_port = draft.project.services[name], None
    notes.add("converted", name, "", "[container]")
    with notes.at(name, "build" if "build" in service else "image"):
        _convert_image(draft)
    with notes.at(name, "command"):
        _convert_command(draft)
    _convert_process_keys(draft, name, container)
    with notes.at(name, "healthcheck"):
        checked_port = convert_health_check(draft)
    with notes.at(name, "ports"):
        convert_ports(draft, proxies, choices.port, checked_port)
    memory_mib = max(_MEMORY_MIB, _memory_limit_mib(draft, name) + _GUEST_MEMORY_MIB)
    memory_mib += sum(_memory_limit_mib(draft, daemon) or _DAEMON_MEMORY_MIB for daemon in draft.daemons)
    draft.description["memory_mib"] = min(memory_mib, 65536)
    advice = "if you use `docker compose run` or `exec`, as to create an administrator, add a [[command]] before the "
    notes.add("check", name, "", advice + "build; see docs/serve/compose.md#management-commands")
    if not re.fullmatch(r"linux(/(amd64|x86_64)(/v\d)?)?", service.get("platform") or "linux"):
        notes.add("refused", name, "platform", "a cell runs linux/amd64; remove the key if the image exists for that")


def _convert_image(draft: Draft) -> None:
    name, service = draft.application, draft.project.services[draft.application]
    if draft.take(name, "build"):
        _convert_build(draft, service["build"])
        return
    if not re.fullmatch(r"\S*[^\s:/]", service.get("image", "")):
        raise Refusal("is missing or incomplete; add `image` or `build`, and set the variables that it uses")
    if re.search("(^|-)fpm", image_of(draft.project, service).tag) and not re.search("nginx|apache", service["image"]):
        raise Refusal("serves FastCGI, but a cell needs HTTP; choose the tag with `apache` instead of `fpm`")
    draft.description["container"]["image"] = draft.image_source()


def _convert_build(draft: Draft, build: dict[str, Any]) -> None:
    name, container = draft.application, draft.description["container"]
    prebuilt = "build the image yourself, and replace `build` with `image`"
    for key in build:
        if _DROPPED_BUILD_KEYS.fullmatch(key):
            draft.notes.add("dropped", name, f"build.{key}", "only Docker uses this")
        elif key not in _BUILD_KEYS:
            draft.notes.add("refused", name, f"build.{key}", f"is not supported; {prebuilt}")
    for key, value in build["args"].items():
        if draft.passwords.is_in(key, value):
            advice = f"if it is none, write the value into the compose file; otherwise {prebuilt}"
            draft.notes.add("refused", name, f"build.args.{key}", f"could put a password into service.toml; {advice}")
    dockerfile = dockerfile_of(draft.project, draft.project.services[name])
    container["build"] = draft.relative(build["context"])
    container |= {key: build[key] for key in ("dockerfile", "target") if build.get(key)}
    if "dockerfile_inline" in build:  # Variables, and thus passwords, have been substituted in it.
        file = draft.passwords.add_file("dockerfile", dockerfile.encode())
        container["dockerfile"] = posixpath.relpath(f"{draft.site}/{SECRETS_DIRECTORY_NAME}/{file}", build["context"])
    if build["args"]:
        container["build_args"] = build["args"]
    if "image" in draft.project.services[name]:
        draft.notes.add("dropped", name, "image", "the image is built from `build`")


def _convert_command(draft: Draft) -> None:
    """Convert `entrypoint` and `command`, with one worker process and without passwords."""
    name, container = draft.application, draft.description["container"]
    service = draft.project.services[name]
    given, command_start = command_of(service), len(service.get("entrypoint", []))
    words = _WORKER_COUNT.sub(r"\g<1>1", "\0".join(given)).split("\0") if given else []
    if words != given:
        draft.notes.add("converted", name, "command", _ONE_WORKER)
    hidden, has_new_shell = _hide_passwords(draft, name, words)
    command_start = 0 if has_new_shell else command_start
    if "entrypoint" in service:
        container["entrypoint"] = hidden[:command_start]
    if hidden[command_start:]:
        container["command"] = hidden[command_start:]
    for command in simple_commands(service):
        limits = option_values(command, "-t", "--timeout") if command[:1] == ["gunicorn"] else []
        # If gunicorn allows a request more than 30 s, so must the cell.
        if limits and re.fullmatch("[0-9]{2,9}", limits[-1]) and int(limits[-1]) > 30:
            draft.description["request_timeout_s"] = min(int(limits[-1]), 3600)
    settings = " ".join([*given, *service["environment"]]).lower().replace("_", "-")
    if "uwsgi" in settings and (limits := sorted(set(_UWSGI_LIMIT.findall(settings)))):
        reason = "the cell switches uWSGI's limits off, because a worker that ends counts as a crash"
        draft.notes.add("dropped", name, ", ".join(limits), reason)
    if re.search(r"--reload\b|\b(runserver|nodemon|run dev)\b", " ".join(given)):
        draft.notes.add("check", name, "command", "starts a development server; prefer the command for production")


def _hide_passwords(draft: Draft, name: str, words: list[str]) -> tuple[list[str], bool]:
    """Return a service's command line without its passwords, and whether a shell now starts the whole of it."""
    hidden = draft.passwords.hide_in_command(words)
    has_new_shell = hidden[:-1] != words[:-1]
    if has_new_shell and words[0].startswith("-"):
        raise Refusal("has a password, which only a shell can pass from a secret; add the image's `entrypoint`")
    if has_new_shell and "entrypoint" not in draft.project.services[name]:
        advice = "now runs through `sh -c`, to read a password; the image's entry point, if any, must accept that"
        draft.notes.add("check", name, "command", advice)
    return hidden, has_new_shell


def _convert_process_keys(draft: Draft, name: str, section: dict[str, Any]) -> None:
    with draft.notes.at(name, "user"):
        if user := draft.take(name, "user"):
            section["user"] = checked(user, Account)
    with draft.notes.at(name, "working_dir"):
        if directory := draft.take(name, "working_dir"):
            section["directory"] = checked(posixpath.normpath(directory), GuestDirectory)
    with draft.notes.at(name, "stop_signal"):
        if signal := draft.take(name, "stop_signal"):
            section["stop_signal"] = checked(signal, Line)
    with draft.notes.at(name, "stop_grace_period"):
        if period := draft.take(name, "stop_grace_period"):
            section["stop_grace_s"] = min(_seconds(text(period)), GRACE_S_MAX)
            if _seconds(text(period)) > GRACE_S_MAX:
                advice = f"is cut to {GRACE_S_MAX} s; a job that waits for longer is killed at a recovery"
                draft.notes.add("check", name, "stop_grace_period", advice)


def _seconds(period: str) -> int:
    part = r"([0-9]{1,9}(?:\.[0-9]*)?)(h|ms|m|s|us|ns)"
    if not re.fullmatch(f"(?:{part})+", period):
        raise Refusal("is not a duration; write it as in 30s or 1m30s")
    units_s = {"h": 3600, "m": 60, "s": 1, "ms": 1e-3, "us": 1e-6, "ns": 1e-9}
    length_s = sum(float(number) * units_s[unit] for number, unit in re.findall(part, period))
    return max(math.ceil(length_s), 1)


def _memory_limit_mib(draft: Draft, name: str) -> int:
    """Return a service's memory limit, or 0 if it has none or the limit is refused."""
    service = draft.project.services[name]
    with draft.notes.at(name, "mem_limit" if "mem_limit" in service else "deploy"):
        resources = mapping(service.get("deploy", {}).get("resources"))
        if mapping(resources.get("reservations")).get("devices"):
            raise Refusal("a domain cannot use the host's devices; remove them if the application runs without")
        limit = draft.take(name, "mem_limit") or mapping(resources.get("limits")).get("memory") or "0"
        if not (found := re.fullmatch(r"([0-9]{1,15}(?:\.[0-9]+)?) ?([kmgt]?)i?b?", text(limit).lower())):
            raise Refusal("the memory limit is not a size; write it as in 512m or 2g")
        return int(float(found[1]) * 1024 ** " kmgt".index(found[2] or " ")) >> 20
    return 0


def _convert_daemon(draft: Draft, name: str, cause: str) -> dict[str, Any]:
    """Add a `[[daemon]]` without its variables, and return it. `cause` says why a worker's preset does not fit."""
    service, application = draft.project.services[name], draft.project.services[draft.application]
    daemon: dict[str, Any] = {"name": program_name(name)}
    draft.description.setdefault("daemon", []).append(daemon)
    draft.take(name, "build")
    draft.notes.add(
        "converted", name, "", "[[daemon]]" + (f", since [[worker]] does not fit: {cause}" if cause else "")
    )
    with draft.notes.at(name, "command"):
        if command_of(service) == command_of(application) and service["environment"] == application["environment"]:
            raise Refusal(f"is a second copy of {draft.application}, which a cell does not need; add --without {name}")
        if "entrypoint" in service and not command_of(service):
            raise Refusal("is missing, and an empty `entrypoint` drops the image's; add one")
        if words := _hide_passwords(draft, name, command_of(service))[0]:
            daemon["command"] = words
        if "entrypoint" not in service:
            container = draft.description["container"]
            is_overridden = "entrypoint" in container or (not words and "command" in container)
            daemon["entrypoint"] = "image" if is_overridden else True
    _convert_process_keys(draft, name, daemon)
    for key in ("user", "working_dir", "stop_signal"):
        if application.get(key) and not service.get(key):
            advice = f"is now that of {draft.application}; if it needs the image's, set that in its [[daemon]]"
            draft.notes.add("check", name, key, advice)
    if service.get("expose"):
        draft.notes.add("check", name, "expose", "a daemon is frozen between its runs, so it cannot serve connections")
    if _DEFAULT_CELERY_BEAT.search(" ".join(command_of(service))):
        advice = "Celery's default scheduler writes a file; use --schedule to put it into a directory of `state`"
        draft.notes.add("check", name, "command", advice)
    if not (cause or is_scheduler(service) or service.get("restart") in ("always", "unless-stopped")):
        advice = "is taken to keep running; if it runs only once, move it from [[daemon]] to `migrate` or [[command]]"
        draft.notes.add("check", name, "restart", advice)
    return daemon


def _convert_environment(draft: Draft, daemons: dict[str, dict[str, Any]]) -> None:
    """Call this after all commands are converted, since their passwords become variables too."""
    shared = draft.environment
    if draft.passwords.variables:
        draft.description["secret_environment"] = draft.passwords.variables
    _convert_variables(draft, draft.application, shared, draft.description)
    for key, value in shared.items():
        if value and re.search("(?i)(^|_)cron(_|$)", key) and not daemons:
            advice = "if this is for a scheduler, run that as a [[daemon]], or add a [[periodic]] for each job"
            draft.notes.add("check", draft.application, _variable_key(key), advice)
    for name, section in daemons.items():
        own = draft.daemons[name]
        _convert_variables(draft, name, {key: value for key, value in own.items() if shared.get(key) != value}, section)
        if added := [key for key in shared if key not in own and _variable_key(key).endswith(key)]:
            draft.notes.add("check", name, "environment", f"now also gets {', '.join(added)}")


def _variable_key(name: str) -> str:
    """Return a variable's key for a note. A malformed name is cut short, since its rest may be a password."""
    return "environment." + re.split(r"[\s:=]", name)[0]


def _convert_variables(draft: Draft, name: str, variables: dict[str, str], section: dict[str, Any]) -> None:
    for key, value in variables.items():
        place = (name, _variable_key(key))
        with draft.notes.at(*place):
            checked(key, VariableName, "the name")
            if not key.isidentifier() and draft.passwords.has_added_shell:
                raise Refusal("would be lost in the shell that passes a password to a command; move that to a variable")
            if key in ("LD_PRELOAD", "PYTHONHASHSEED"):
                draft.notes.add("dropped", *place, "the cell sets this variable")
            elif draft.passwords.should_hide(key, value):
                section.setdefault("secret_environment", {})[key] = draft.passwords.add_value(key, value)
                if "\r" in value or variable_value(f"{value}\n") != value:
                    advice = "its line ends change: CR LF becomes LF, and a single line loses its newline"
                    draft.notes.add("check", *place, advice)
            else:
                if key in _WORKER_VARIABLES and value not in ("", "0", "1"):
                    draft.notes.add("converted", *place, _ONE_WORKER)
                    value = "1"
                section.setdefault("environment", {})[key] = value
