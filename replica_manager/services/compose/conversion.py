"""Builds the description of a compose project, starting with its application."""

import posixpath
import re
from dataclasses import dataclass
from typing import Any, Final

import tomlkit

from images.services.schema import Account, GuestDirectory, Line, VariableName
from images.services.secrets import SECRETS_DIRECTORY_NAME
from replica_manager.services.compose.draft import Draft, checked, option_values, simple_commands
from replica_manager.services.compose.forms import command_of, mapping, text
from replica_manager.services.compose.jobs import convert_migrations, convert_worker, share_environment
from replica_manager.services.compose.mounts import convert_mounts
from replica_manager.services.compose.network import convert_health_check, convert_hosts, convert_ports, convert_proxy
from replica_manager.services.compose.notes import Notes, Refusal
from replica_manager.services.compose.passwords import Passwords
from replica_manager.services.compose.project import Project
from replica_manager.services.compose.roles import AS_DATABASE, assign_roles, dockerfile_of, image_of, is_written_in_go
from replica_manager.services.compose.stores import convert_stores

_MEMORY_MIB: Final = 1024
_GUEST_MEMORY_MIB: Final = 512
"""What the wrapper, the databases and a job need in addition to the application's own limit."""
_BUILD_KEYS: Final = ("context", "dockerfile", "dockerfile_inline", "target", "args")
_DROPPED_BUILD_KEYS: Final = re.compile(
    "cache_from|cache_to|no_cache|pull|tags|labels|platforms|network|shm_size|ulimits|isolation|provenance|sbom|x-.*"
)
_WORKER_COUNT: Final = re.compile(
    r"(\b(?:gunicorn|uvicorn|hypercorn|granian|uwsgi|fastapi)\b(?:\\\n|[^;&|\n])*?"
    r"[ \0](?:-w|--workers|--processes)[ =\0]?)[0-9]+\b"
)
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
    if is_written_in_go(project, service):
        notes.refuse_alone(application, "image", f"is written in Go, which cannot be wrapped; {AS_DATABASE}")
        return None
    description = {"name": name, "container": {}}
    draft = Draft(project, application, site, notes, Passwords(project), description, dict(service["environment"]))
    stores: dict[str, str] = {one: role for one, role in roles.items() if role in ("postgresql", "mariadb", "redis")}
    workers, once, proxies = ([one for one in roles if roles[one] == role] for role in ("worker", "once", "proxy"))
    draft.writers.extend([application, *workers, *proxies])
    for job in (*workers, *once):
        share_environment(draft, job)
    _convert_application(draft, proxies, choices)
    # If the application caches stored data, all new replicas are equally stale, and no vote can reveal that.
    draft.description["container"]["restart_on_rewind"] = True
    convert_stores(draft, stores)
    convert_migrations(draft, once)
    for worker in workers:
        with notes.at(worker, "command"):
            convert_worker(draft, worker)
    for proxy in proxies:
        with notes.at(proxy, "configuration"):
            convert_proxy(draft, proxy)
    convert_mounts(draft, [application, *workers, *once])
    convert_hosts(draft, [application, *stores])
    _convert_environment(draft)
    for one in (application, *stores, *workers, *once):
        draft.report_unused(one)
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

    for key in sorted(description, key=lambda key: is_table(description[key])):
        document[key] = description[key]
    return re.sub(r"(?<!\\)((?:\\\\)*)\\e", r"\1\\u001b", tomlkit.dumps(document))  # TOML 1.0 has no \e.


def _convert_application(draft: Draft, proxies: list[str], choices: Choices) -> None:
    name, notes, container = draft.application, draft.notes, draft.description["container"]
    service, checked_port = draft.project.services[name], None
    notes.add("converted", name, "", "[container]")
    with notes.at(name, "build" if "build" in service else "image"):
        _convert_image(draft)
    with notes.at(name, "command"):
        _convert_command(draft)
    with notes.at(name, "user"):
        if user := draft.take(name, "user"):
            container["user"] = checked(user, Account)
    with notes.at(name, "working_dir"):
        if directory := draft.take(name, "working_dir"):
            container["directory"] = checked(posixpath.normpath(directory), GuestDirectory)
    with notes.at(name, "stop_signal"):
        if signal := draft.take(name, "stop_signal"):
            container["stop_signal"] = checked(signal, Line)
    with notes.at(name, "healthcheck"):
        checked_port = convert_health_check(draft)
    with notes.at(name, "ports"):
        convert_ports(draft, proxies, choices.port, checked_port)
    with notes.at(name, "mem_limit" if "mem_limit" in service else "deploy"):
        _convert_resources(draft)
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
    for key in (one for one in build if one not in _BUILD_KEYS):
        if _DROPPED_BUILD_KEYS.fullmatch(key):
            draft.notes.add("dropped", name, f"build.{key}", "only Docker uses this")
        else:
            draft.notes.add("refused", name, f"build.{key}", f"is not supported; {prebuilt}")
    for key, value in build["args"].items():
        if draft.passwords.is_in(key, value):
            draft.notes.add("refused", name, f"build.args.{key}", f"would put a password into service.toml; {prebuilt}")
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
    name, container = draft.application, draft.description["container"]
    service = draft.project.services[name]
    given, split = command_of(service), len(service.get("entrypoint", []))
    words = _WORKER_COUNT.sub(r"\g<1>1", "\0".join(given)).split("\0") if given else []
    if words != given:
        draft.notes.add("converted", name, "command", _ONE_WORKER)
    hidden = draft.passwords.hide_in_command(words)
    if hidden[:-1] != words[:-1]:  # A shell now starts the whole command.
        if words[0].startswith("-"):
            raise Refusal("has a password, which only a shell can pass from a secret; add the image's `entrypoint`")
        split = 0
        if "entrypoint" not in service:
            advice = "now runs through `sh -c`, to read a password; the image's entry point, if any, must accept that"
            draft.notes.add("check", name, "command", advice)
    if "entrypoint" in service:
        container["entrypoint"] = hidden[:split]
    if hidden[split:]:
        container["command"] = hidden[split:]
    for command in simple_commands(service):
        limits = option_values(command, "-t", "--timeout") if command[:1] == ["gunicorn"] else []
        if limits and re.fullmatch("[0-9]{2,9}", limits[-1]) and int(limits[-1]) > 30:
            draft.description["request_timeout_s"] = min(int(limits[-1]), 3600)
    if re.search(r"--reload\b|\b(runserver|nodemon|run dev)\b", " ".join(given)):
        draft.notes.add("check", name, "command", "starts a development server; prefer the command for production")


def _convert_resources(draft: Draft) -> None:
    resources = mapping(draft.project.services[draft.application].get("deploy", {}).get("resources"))
    if mapping(resources.get("reservations")).get("devices"):
        raise Refusal("a domain cannot use the host's devices; remove them if the application runs without")
    limit = draft.take(draft.application, "mem_limit") or mapping(resources.get("limits")).get("memory") or "0"
    if not (found := re.fullmatch(r"([0-9]{1,15}(?:\.[0-9]+)?) ?([kmgt]?)i?b?", text(limit).lower())):
        raise Refusal("the memory limit is not a size; write it as in 512m or 2g")
    limit_mib = int(float(found[1]) * 1024 ** " kmgt".index(found[2] or " ")) >> 20
    draft.description["memory_mib"] = min(max(_MEMORY_MIB, limit_mib + _GUEST_MEMORY_MIB), 65536)


def _convert_environment(draft: Draft) -> None:
    for key, value in draft.environment.items():
        # What follows a blank or a colon in a malformed name may be a password.
        place = (draft.application, "environment." + re.split(r"[\s:=]", key)[0])
        with draft.notes.at(*place):
            checked(key, VariableName, "the name")
            if not key.isidentifier() and draft.passwords.has_added_shell:
                raise Refusal("would be lost in the shell that passes a password to a command; move that to a variable")
            if key in ("LD_PRELOAD", "PYTHONHASHSEED"):
                draft.notes.add("dropped", *place, "the cell sets this variable")
            elif draft.passwords.should_hide(key, value):
                draft.passwords.add_variable(key, value)
            else:
                if key in _WORKER_VARIABLES and value not in ("", "0", "1"):
                    draft.notes.add("converted", *place, _ONE_WORKER)
                    value = "1"
                draft.description.setdefault("environment", {})[key] = value
            if re.search("(?i)(^|_)cron(_|$)", key) and value:
                draft.notes.add("check", *place, "a cell runs no scheduler; add a [[periodic]] for each job")
    if draft.passwords.variables:
        draft.description["secret_environment"] = draft.passwords.variables
