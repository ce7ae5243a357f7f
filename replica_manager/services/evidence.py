"""Lists facts about an application for `verdict`, without running anything. An image's content is untrusted."""

import os
import posixpath
import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import AnyStr, Final, Literal, NamedTuple

import msgspec

from exec_wrapper.protocol.other_protocols import OFF, needed_protocol
from images.containers.cache import ContainerImage
from images.containers.configuration import command_line
from images.containers.tree import Tree
from images.errors import RecipeInvalid
from images.java_agent.installation import has_jvm
from images.services.schema import ServiceDescription
from replica_manager.services.container_programs import final_commands

Source = Literal[
    "npm", "python", "gem", "composer", "jar", "crate", "file",
    "program", "option", "jvm", "base", "variable", "image-variable", "protocol",
]  # fmt: skip

_READ_BYTES_MAX: Final = 512 << 20
"""The budget for one image. A read costs the size that it asks for, and each name found `_NAME_COST_BYTES`."""
_NAME_COST_BYTES: Final = 1024
_TEXT_BYTES_MAX: Final = 256 << 10
_CHUNK_BYTES: Final = 4 << 20
_NAME_CHARACTERS_MAX: Final = 300
"""Bounds the time of a pattern. Longer variables are cut, and longer paths lose their start."""
_PACKAGES: Final[dict[Source, tuple[str, re.Pattern[str]]]] = {
    "python": ("the Python package", re.compile(r"-packages/([\w.]+)(?:-[^/]*)?\.(?:dist|egg)-info(?:/[^/]+)?$")),
    "gem": ("the gem", re.compile(r"/specifications/([\w.-]+?)-[0-9][^/]*\.gemspec$")),
    "composer": ("the Composer package", re.compile(r"/vendor/([^/]+/[^/]+)/composer\.json$")),
    "jar": ("the jar", re.compile(r"/([\w.-]+?)(?:-[0-9][^/]*)?\.jar$")),
}
_TOOLS: Final = re.compile(r"/node_modules/(?:npm|yarn|pnpm|corepack|pm2)/|/\.(?:cache|npm|m2|gradle)/|^/opt/yarn")
"""Package managers, their caches, and a process manager. Their libraries say nothing about the application."""
_MANIFEST: Final = re.compile(
    r"(?:(?!.*/node_modules/).*|/usr(?:/local)?/lib/node_modules/(?:@[^/]+/)?[^/]+)/package\.json"
)
_NESTED_JAR: Final = re.compile(rb"-INF/lib/([\w.-]{1,100}?)-[0-9][\w.-]{0,50}\.jar")
_COVERED: Final = re.compile(
    r"(?:node|python|ruby|perl|php|java|apache2|httpd|nginx)(?:js|-fpm)?[0-9.]*|uvx?|mise|pixi"
)
"""Runtimes whose generators are agreed, and tools that only start one."""
_RUNTIMES: Final = {
    "Go": b"\xff Go buildinf:",
    "Deno": b"deno_core",
    "Bun": b"BUN_FEATURE_FLAG_",
    ".NET": b"hostfxr_main",
    "Rust": b"RUST_BACKTRACE",
    "C++ with std::random_device": b"_ZNSt13random_device",
}
"""Text that reveals a program's runtime. The first match counts, since a runtime may be built on a later one."""
_CRATE: Final = re.compile(rb"/registry/src/[\w.-]{1,80}/([\w-]{1,64}?)-[0-9]{1,9}\.")


class Fact(NamedTuple):
    """`name` is compared with the signs for `source`. It may have a password, so only `text` is shown."""

    source: Source
    name: str
    text: str


class _Manifest(msgspec.Struct):
    dependencies: dict[str, str] = {}


def description_facts(service: ServiceDescription, secrets: Path) -> Iterator[Fact]:
    """Yield the variables of the application and its daemons. A secret counts if this user can read it."""
    for owner in service.variable_owners.values():
        yield from _variables("variable", owner.environment, "the variable")
        for variable, name in owner.secret_environment.items():
            value = "unknown"
            if os.path.isfile(secrets / name) and os.access(secrets / name, os.R_OK):
                with (secrets / name).open(errors="replace") as file:
                    value = file.read(_NAME_CHARACTERS_MAX).strip()
            yield from _variables("variable", {variable: value}, "the variable")


def _variables(source: Source, variables: Mapping[str, str], noun: str) -> Iterator[Fact]:
    for name, value in variables.items():
        if re.fullmatch(r"[\w.-]{1,100}", name) and not OFF.fullmatch(value):
            yield Fact(source, f"{name}={value[:_NAME_CHARACTERS_MAX]}", f"{noun} {name}")
            protocol, host = needed_protocol(name, value[:_NAME_CHARACTERS_MAX], variables) or ("", "")
            if "." in host and not host.startswith(("127.", "0.")):
                yield Fact("protocol", f"{source} {name}", f"{noun} {name} names a server that speaks {protocol}")


class ImageEvidence:
    """The facts in the image of a service's container."""

    def __init__(self, image: ContainerImage, service: ServiceDescription) -> None:
        self._config, self._service, self._tree = image.config, service, Tree(image.tree)
        self._bytes_left = _READ_BYTES_MAX
        self.is_partial = False
        """Whether `facts` has left files unread."""

    def facts(self) -> Iterator[Fact]:
        """Yield the facts, those about the command first."""
        service, config = self._service, self._config
        assert service.container is not None
        overridden = {*service.environment, *service.secret_environment}
        inherited = {name: value for name, value in config.environment.items() if name not in overridden}
        yield from _variables("image-variable", inherited, "the image's variable")
        entrypoint, command = command_line(service.container, config)
        if [*entrypoint, *command][:1] == ["/init"] and b"s6-overlay-suexec" in self._read("/init"):
            yield Fact("program", "s6-overlay", "the command starts /init")
        try:
            has_jvm(self._tree)
        except RecipeInvalid as error:
            yield Fact("jvm", "", str(error).removeprefix("The container's ").removesuffix("."))
        replaced = [file.path for file in service.file]
        commands = final_commands(self._tree, config, service.container, service.environment, replaced)
        for path, arguments in commands.items():
            yield from self._program(path, arguments)
        for path in self._tree.files_below("/"):
            yield from () if _TOOLS.search(path) else self._file(path)

    def _program(self, path: str, arguments: list[str]) -> Iterator[Fact]:
        name = posixpath.basename(path)
        for option in arguments[:1]:
            yield Fact("option", f"{name} {option}"[:_NAME_CHARACTERS_MAX], f"the command starts {name} {option}")
        if _COVERED.fullmatch(name) or not self._read(path).startswith(b"\x7fELF"):
            return
        runtimes: set[str] = set()
        crates: set[bytes] = set()
        for start in range(0, self._tree.size(path), _CHUNK_BYTES):
            if not (chunk := self._read(path, _CHUNK_BYTES + _NAME_CHARACTERS_MAX, start)):
                break
            runtimes |= {runtime for runtime, mark in _RUNTIMES.items() if mark in chunk}
            crates |= set(self._counted(_CRATE.findall(chunk)))
        runtime = next((name for name in _RUNTIMES if name in runtimes), "")
        yield Fact("program", runtime, f"the command starts {path} ({runtime})")
        for crate in map(bytes.decode, sorted(crates if runtime == "Rust" else ())):
            yield Fact("crate", crate, f"{path} contains the crate {crate}")

    def _file(self, path: str) -> Iterator[Fact]:
        end = path[-_NAME_CHARACTERS_MAX:]
        yield Fact("file", end, f"the image has {path}")
        for source, (noun, pattern) in _PACKAGES.items():
            if found := pattern.search(end):
                name = re.sub("[_.]", "-", found[1].lower()) if source == "python" else found[1]
                yield Fact(source, name, f"{noun} {name} is installed")
        if path.endswith("/package.json") and _MANIFEST.fullmatch(path):
            yield from (Fact("npm", name, f"{path} depends on {name}") for name in self._dependencies(path))
        elif path.endswith((".jar", ".war")):  # A ZIP file ends with the names of its members.
            start = max(self._tree.size(path) - _TEXT_BYTES_MAX, 0)
            for name in map(bytes.decode, self._counted(_NESTED_JAR.findall(self._read(path, start=start)))):
                yield Fact("jar", name, f"{path} contains the jar {name}")

    def _dependencies(self, path: str) -> list[str]:
        try:
            manifest = msgspec.json.decode(self._read(path), type=_Manifest)
        except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
            return []  # Templates and test data have this name too.
        return self._counted(list(manifest.dependencies))

    def _counted(self, names: list[AnyStr]) -> list[AnyStr]:
        """Charge `names` to the budget, and return them."""
        self._bytes_left -= _NAME_COST_BYTES * len(names)
        return names

    def _read(self, path: str, bytes_max: int = _TEXT_BYTES_MAX, start: int = 0) -> bytes:
        self._bytes_left -= bytes_max
        self.is_partial |= self._bytes_left < 0
        return b"" if self._bytes_left < 0 else self._tree.read(path, bytes_max, start)
