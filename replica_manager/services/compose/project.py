"""Reads the files of a compose project into one set of services: overrides, `extends`, `include` and profiles."""

import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import PurePath, PurePosixPath
from typing import Any, Final, NamedTuple, Protocol

from images.typed_text import NotText, decode_text
from replica_manager.services.compose.document import Tagged, parse_documents
from replica_manager.services.compose.forms import (
    Place,
    Service,
    entry,
    is_true,
    long_form,
    mapping,
    merge,
    sequence,
    text,
    texts,
    unknown_key,
)
from replica_manager.services.compose.limits import SERVICES_MAX, Budget, TooLarge, require_few, require_small
from replica_manager.services.compose.notes import Notes, Refusal
from replica_manager.services.compose.variables import interpolate, parse_variables

_FILE_NAMES: Final = ("compose.yaml", "compose.yml", "docker-compose.yml", "docker-compose.yaml")
_OVERRIDES: Final = tuple(f"{stem}.override.{end}" for stem in ("compose", "docker-compose") for end in ("yml", "yaml"))
_RESOURCES: Final = ("volumes", "secrets", "configs")
_TOP_KEYS: Final = ("services", *_RESOURCES, "networks", "name", "version", "include", "models")
_CHAIN_MAX: Final = 20
"""The longest chain of `extends` or of `include`."""

KeyPath = tuple[str, ...]


class Files(Protocol):
    """The operator's files, by absolute path."""

    def read(self, path: str) -> bytes:
        """Return the content of a small regular file, or raise `Refusal`."""

    def is_file(self, path: str) -> bool: ...

    def is_directory(self, path: str) -> bool: ...

    def names(self, path: str) -> list[str]:
        """Return the sorted entries of a directory; none if it is not one or cannot be read."""


@dataclass(frozen=True, slots=True)
class Project:
    """The services that `docker compose up` would start. Their `environment` includes their `env_file`."""

    name: str
    directory: str
    services: dict[str, Service]
    resources: dict[str, dict[str, Any]]
    """The top-level `volumes`, `secrets` and `configs`."""
    compose_files: list[str]
    """What `docker compose` would take with `-f`."""
    sources: list[str]
    """All compose files and `.env` files that were read."""
    substituted: set[tuple[str, str]]
    """The name and value of each variable that was used."""
    supplied: set[tuple[str, str]]
    """The name and value of each variable from a `.env` file, an `env_file` or the shell."""
    variable_files: list[str]
    """The `.env` files, and those of `env_file`."""
    files: Files


def read_project(
    paths: Sequence[PurePath],
    files: Files,
    shell: Mapping[str, str],
    notes: Notes,
    env_files: Sequence[PurePath] = (),
    profiles: Sequence[str] = (),
) -> Project:
    """Read the compose files `paths`, or those of one directory. What cannot be read is refused in `notes`."""
    directory = PurePosixPath(paths[0] if files.is_directory(str(paths[0])) else paths[0].parent)
    try:
        return _read_project(paths, directory, files, shell, notes, env_files, profiles)
    except TooLarge as excess:
        problem = f"expands to more than {excess}; use fewer aliases, variables, `include` and `extends`"
        notes.refuse_alone("", str(paths[0]), problem)
        return Project("", str(directory), {}, {}, [], [], set(), set(), [], files)


def _read_project(
    paths: Sequence[PurePath],
    directory: PurePosixPath,
    files: Files,
    shell: Mapping[str, str],
    notes: Notes,
    env_files: Sequence[PurePath],
    profiles: Sequence[str],
) -> Project:
    reader = _Reader(files, notes)
    scope = reader.scope(Place(directory, shell.get("HOME", "~")), shell, list(map(str, env_files)))
    chosen = _compose_files(list(map(str, paths)), scope, files)
    name = scope.variables.get("COMPOSE_PROJECT_NAME") or _project_name(chosen, scope, files)
    scope.variables["COMPOSE_PROJECT_NAME"] = name
    model = reader.model(chosen, scope, ())
    active = set(profiles or map(str.strip, scope.variables.get("COMPOSE_PROFILES", "").split(",")))
    services, offered = {}, {"*"}
    for service, keys in model.get("services", {}).items():
        offered.update(own := keys.pop("profiles", []))
        if own and not active & {"*", *own}:
            notes.leave_out(service, f"its profile is not active; to convert it, add --profile {own[0]}")
        else:
            services[service] = reader.finish(service, keys, scope)
    for profile in sorted(set(profiles) - offered):
        notes.add("refused", "", "--profile", f"no service has the profile {profile}; correct the name")
    if not services and not notes.of("refused"):
        hint = "enable them with --profile" if len(offered) > 1 else "list them under `services`"
        notes.add("refused", "", chosen[0], f"has no services; {hint}")
    resources = {key: model.get(key, {}) for key in _RESOURCES}
    found = list(reader.sources), reader.substituted, reader.supplied, list(reader.variable_files)
    return Project(name, str(directory), services, resources, chosen, *found, files)


def read_text(files: Files, path: str) -> str:
    try:
        return decode_text(files.read(path))
    except NotText as error:
        raise Refusal(f"{path} {error}; {error.hint}") from None


class _Scope(NamedTuple):
    """What a compose file is read with: the start of its relative paths, and the variables that it may use."""

    place: Place
    variables: dict[str, str]


class _Layer(NamedTuple):
    """One YAML document, and the keys whose earlier values it discards."""

    values: dict[str, Any]
    resets: list[KeyPath]


def _compose_files(paths: list[str], scope: _Scope, files: Files) -> list[str]:
    def first(names: Sequence[str]) -> list[str]:
        return list(filter(files.is_file, map(scope.place.resolve, names)))[:1]

    if files.is_directory(paths[0]):
        if listed := scope.variables.get("COMPOSE_FILE"):
            separator = scope.variables.get("COMPOSE_PATH_SEPARATOR") or ":"
            return [*map(scope.place.resolve, listed.split(separator)), *paths[1:]]
        paths = (first(_FILE_NAMES) or [scope.place.resolve(_FILE_NAMES[0])]) + paths[1:]
    return paths + first(_OVERRIDES) if paths == first(_FILE_NAMES) else paths


def _project_name(paths: list[str], scope: _Scope, files: Files) -> str:
    name, ignored = scope.place.directory.name, Notes()  # The files are read again, with the name as a variable.
    budget = Budget()
    for path in paths:
        with ignored.at("", ""):
            budget.spend(content := read_text(files, path))
            for document in parse_documents(content):
                budget.spend(document, reads=1)
                name = interpolate(text(mapping(document).get("name", "")), scope.variables, lambda *_: None) or name
    return re.sub(r"[^a-z0-9_-]", "", name.lower()).lstrip("_-")


def _without(values: Any, path: KeyPath) -> Any:
    """Return nested mappings without the key at `path`. `values` is not changed."""
    if not path:
        return {}
    if not isinstance(values, dict) or path[0] not in values:
        return values
    if len(path) == 1:
        return {key: value for key, value in values.items() if key != path[0]}
    return values | {path[0]: _without(values[path[0]], path[1:])}


def _location(path: KeyPath) -> tuple[str, str]:
    """Return the service and the key with which a note refers to `path`."""
    return (path[1], ".".join(path[2:])) if len(path) > 1 and path[0] == "services" else ("", ".".join(path))


class _Reader:
    def __init__(self, files: Files, notes: Notes) -> None:
        self._files, self._notes = files, notes
        self._budget = Budget()
        self.sources: dict[str, None] = {}
        self.substituted: set[tuple[str, str]] = set()
        self.variable_files: dict[str, None] = {}
        self.supplied: set[tuple[str, str]] = set()

    def scope(self, place: Place, outer: Mapping[str, str], env_files: list[str]) -> _Scope:
        values: dict[str, str] = {}
        for path in env_files or filter(self._files.is_file, [place.resolve(".env")]):
            with self._notes.at("", ""), self._open(path) as content:
                self.variable_files[path] = None
                values = parse_variables(content, outer, values, partial(self._observe, "", path))
        self.supplied.update((variables := values | dict(outer)).items())
        return _Scope(place, variables)

    def model(self, paths: list[str], scope: _Scope, chain: KeyPath) -> dict[str, Any]:
        """Merge the files `paths` in order, with those that they include. `chain` has the files that include these."""
        model: dict[str, Any] = {}
        for path in paths:
            with self._notes.at("", ""):
                for layer in self._layers(path, scope):
                    values = self._long_forms(layer, scope)
                    with self._notes.at("", "include"):
                        for include in sequence(layer.values.get("include")):
                            model = merge(model, self._included(include, scope, (*chain, path)))
                    for reset in layer.resets:
                        model = _without(model, reset)
                    merged = merge(model, values)
                    require_few(merged.get("services", {}), SERVICES_MAX, "services")
                    model = merged
        return model

    def finish(self, name: str, service: Service, scope: _Scope) -> Service:
        """Fill in what depends on all files: variables without a value, `env_file`, and the build's context."""
        service = {key: value for key, value in service.items() if value is not None}
        listed = service.get("environment", {})
        own = _inherit(listed, scope)
        values: dict[str, str] = {}
        for path, options in service.pop("env_file", {}).items():
            if not is_true(options.get("required", True)) and not self._files.is_file(path):
                continue
            with self._notes.at(name, "env_file"), self._open(path) as content:
                self.variable_files[path] = None
                if options.get("format") == "raw":
                    values |= dict(re.findall(r"(?m)^[ \t]*([^#=\s]+)=(.*)", content))
                else:
                    values = parse_variables(content, own | scope.variables, values, partial(self._observe, name, path))
        self.supplied.update(values.items())
        service["environment"] = {key: value for key, value in values.items() if key not in listed} | own
        self._budget.spend(own)
        if build := service.get("build"):
            arguments = _inherit(build.get("args", {}), scope)
            service["build"] = {"context": str(scope.place.directory), **build, "args": arguments}
        for key in ("environment", "labels"):  # Each of their files may be within the limit, and their sum not.
            if value := service.get(key):
                service[key] = {}
                with self._notes.at(name, key):
                    require_small(key, value)
                    service[key] = value
        return service

    @contextmanager
    def _open(self, path: str) -> Iterator[str]:
        self._budget.spend(path, reads=1)
        self._budget.spend(content := read_text(self._files, path))
        self.sources[path] = None
        try:
            yield content
        except Refusal as refusal:
            raise Refusal(f"{path}: {refusal}") from None

    def _observe(self, service: str, key: str, name: str, value: str | None) -> None:
        self._budget.spend(value)
        if value is not None:
            self.substituted.add((name, value))
            return
        # After a stray dollar sign in a password, the supposed name is a part of that password.
        subject = f"the variable {name}" if re.fullmatch("[A-Z]+|[A-Z][A-Z0-9]*_[A-Z0-9_]+", name) else "a variable"
        self._notes.add("check", service, key, f"{subject} is not set, and counts as empty; set it, or write $$ for $")

    def _layers(self, path: str, scope: _Scope) -> list[_Layer]:
        layers = []
        with self._open(path) as content:
            for document in map(mapping, parse_documents(content)):
                self._budget.spend(document, reads=1)
                resets: list[KeyPath] = []
                values = {key: value for key, value in document.items() if not key.startswith("x-")}
                layers.append(_Layer(self._substitute(values, (), scope, resets), resets))
        return layers

    def _substitute(self, value: Any, path: KeyPath, scope: _Scope, resets: list[KeyPath]) -> Any:
        """Return `value` with variables substituted and tags removed. Add each tagged key's path to `resets`."""

        def is_kept(item: Any) -> bool:
            return not (isinstance(item, Tagged) and item.tag == "!reset")

        while isinstance(value, Tagged):
            value = value.value
        if isinstance(value, dict):
            resets += [(*path, key) for key, item in value.items() if isinstance(item, Tagged)]
            kept = {key: item for key, item in value.items() if is_kept(item)}
            return {key: self._substitute(item, (*path, key), scope, resets) for key, item in kept.items()}
        if isinstance(value, list):
            return [self._substitute(item, path, scope, []) for item in value if is_kept(item)]
        if isinstance(value, str) and "$" in value:
            with self._notes.at(*_location(path)):
                return interpolate(value, scope.variables, partial(self._observe, *_location(path)))
        return value

    def _long_forms(self, layer: _Layer, scope: _Scope) -> dict[str, Any]:
        values: dict[str, Any] = {}
        for key, value in layer.values.items():
            with self._notes.at("", key):
                if key == "services":
                    require_few(mapping(value), SERVICES_MAX, "services")
                    values[key] = {name: self._service(name, name, layer, scope, 0) for name in mapping(value)}
                elif key in _RESOURCES:
                    values[key] = {name: _resource(mapping(keys), scope) for name, keys in mapping(value).items()}
                elif key not in _TOP_KEYS:
                    is_service = isinstance(value, dict) and ("image" in value or "build" in value)
                    raise Refusal(
                        "is a service; move it under `services`" if is_service else unknown_key(key, _TOP_KEYS)
                    )
        return values

    def _service(self, owner: str, name: str, layer: _Layer, scope: _Scope, depth: int) -> Service:
        """Return the service `name`, which is `owner` or one that it extends."""
        service: Service = {}
        with self._notes.at(owner, ""):
            for key, value in mapping(layer.values["services"][name]).items():
                with self._notes.at(owner, key):
                    if value is not None and not key.startswith("x-"):
                        require_small(key, value)
                        service[key] = long_form(key, value, scope.place, partial(self._notes.add, "check", owner, key))
                    elif key in ("command", "entrypoint"):
                        service[key] = None
                    if key == "environment" and isinstance(value, list):  # Only this form sees an included `.env`.
                        service[key] |= _inherit(service[key], scope)
                    self._budget.spend(service.get(key))
        if "extends" in service:
            with self._notes.at(owner, "extends"):
                base = self._extended(owner, entry(service.pop("extends"), "service", ["file"]), layer, scope, depth)
                for reset in layer.resets:
                    base = _without(base, reset[2:]) if reset[:2] == ("services", name) and reset[2:] else base
                service = merge(base, service)
        return service

    def _extended(self, owner: str, extends: dict[str, Any], layer: _Layer, scope: _Scope, depth: int) -> Service:
        if depth > _CHAIN_MAX:
            raise Refusal("the services extend each other in a circle; remove one `extends`")
        name, layers = text(extends.get("service")), [layer]
        if "file" in extends:
            path = scope.place.resolve(text(extends["file"]))
            scope = _Scope(Place(PurePosixPath(path).parent, scope.place.home), scope.variables)
            layers = self._layers(path, scope)
        for other in layers:
            if name in mapping(other.values.get("services")):
                return self._service(owner, name, other, scope, depth + 1)
        raise Refusal(f"there is no service `{name}` to extend; correct the name")

    def _included(self, value: Any, scope: _Scope, chain: KeyPath) -> dict[str, Any]:
        include = entry(value, "path", ("env_file", "project_directory"))
        if not include.get("path") or any(re.match(r"\w+://|git@", path) for path in texts(include["path"])):
            raise Refusal("needs the path of a file on this machine; download the file, and name the copy")
        paths, env_files = ([*map(scope.place.resolve, texts(include.get(key)))] for key in ("path", "env_file"))
        if set(paths) & set(chain) or len(chain) > _CHAIN_MAX:
            raise Refusal(f"{paths[0]} includes itself; remove one `include`")
        directory = scope.place.resolve(text(include.get("project_directory", f"{paths[0]}/..")))
        inner = self.scope(Place(PurePosixPath(directory), scope.place.home), scope.variables, env_files)
        model = self.model(paths, inner, chain)
        for service in model.get("services", {}).values():
            if "build" in service:
                service["build"] = {"context": directory} | service["build"]
        return model


def _inherit(values: Mapping[str, str | None], scope: _Scope) -> dict[str, str]:
    """Give each variable that has no value the one from `scope`, or leave it out if there is none."""
    found = {name: scope.variables.get(name) if value is None else value for name, value in values.items()}
    return {name: value for name, value in found.items() if value is not None}


def _resource(keys: dict[str, Any], scope: _Scope) -> dict[str, Any]:
    if "file" in keys:
        return keys | {"file": scope.place.resolve(text(keys["file"]))}
    options = mapping(keys.get("driver_opts"))
    if options.get("device") and {"bind", "rbind"} & set(text(options.get("o") or "").split(",")):
        return keys | {"driver_opts": options | {"device": scope.place.resolve(text(options["device"]))}}
    if "environment" in keys and text(keys["environment"]) in scope.variables:
        return keys | {"content": scope.variables[keys["environment"]]}
    return keys
