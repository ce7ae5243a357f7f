"""Checks the keys of a compose service, and brings each into one long form.

Ports and mounts become mappings by whatever identifies an entry, so that one rule merges all keys of two files.
"""

import posixpath
import re
from collections.abc import Callable, Collection, Iterator
from itertools import islice
from pathlib import PurePosixPath
from typing import Any, Final, NamedTuple

from images.typed_text import hidden_character
from replica_manager.config.findings import did_you_mean
from replica_manager.services.compose.limits import ENTRIES_MAX, require_few
from replica_manager.services.compose.notes import Refusal

Service = dict[str, Any]
"""The keys of a compose service, in their long forms."""

_TEXTS: Final = ("image", "user", "working_dir", "hostname", "container_name", "network_mode", "platform", "restart")
_LISTS: Final = ("expose", "links", "profiles", "tmpfs", "volumes_from", "cap_add")
_REPLACED: Final = ("command", "entrypoint", "test")
_PORTS_MAX: Final = 65_536
_ESCAPES: Final = {"n": "\n", "t": "\t"}
_WORD_PART: Final = re.compile(
    r"""'([^']*)'|"((?:\\.|[^"\\])*)"|(\\.|\$\([^)]{0,4096}+\)|`[^`]*`|[^ \t\r\n'"\\;&|<>])""", re.S
)
"""A part of a word. Group 1 is text in single quotes, 2 is text in double quotes, and 3 is an unquoted piece."""


class Place(NamedTuple):
    """Where the relative paths of a file start."""

    directory: PurePosixPath
    home: str

    def resolve(self, path: str) -> str:
        return posixpath.normpath(self.directory / (self.home + path[1:] if re.match("~(/|$)", path) else path))


def long_form(key: str, value: Any, place: Place, warn: Callable[[str], None]) -> Any:
    """Return the long form of a value. Keys whose values the conversion never reads stay as they are."""
    match key:
        case "command" | "entrypoint":
            return _words(value, warn) if isinstance(value, str) else texts(value)
        case "environment" | "labels":
            return _assignments(value)
        case "env_file":
            entries = [entry(item, "path", ("required", "format")) for item in sequence(value)]
            return {place.resolve(text(file.get("path"))): file for file in entries}
        case "build":
            return _build(value, place)
        case "ports":
            ports = list(islice((port for item in sequence(value) for port in _ports(item)), _PORTS_MAX + 1))
            require_few(ports, _PORTS_MAX, "ports")
            return {str(port): port for port in ports}
        case "volumes":
            return {mount["target"]: mount for mount in (_mount(item, place) for item in sequence(value))}
        case "secrets" | "configs":
            return {grant["target"]: grant for grant in (_grant(item, key) for item in sequence(value))}
        case "depends_on":
            return {name: {"condition": "service_started"} | keys for name, keys in _named(value).items()}
        case "networks":
            return {name: keys | {"aliases": texts(keys.get("aliases"))} for name, keys in _named(value).items()}
        case "healthcheck" if test := mapping(value).get("test"):
            return value | {"test": ["CMD-SHELL", test] if isinstance(test, str) else texts(test)}
        case "deploy":
            return mapping(value)
    return text(value) if key in _TEXTS else texts(value) if key in _LISTS else value


def merge(base: Any, other: Any, key: str = "") -> Any:
    """Return `base` as a later file changes it: mappings are merged, lists are joined, and commands are replaced."""
    if isinstance(base, dict) and isinstance(other, dict):
        return base | {name: merge(base.get(name), value, name) for name, value in other.items()}
    if isinstance(base, list) and isinstance(other, list) and key not in _REPLACED:
        require_few(base, ENTRIES_MAX, f"entries in `{key}`")
        return base + [item for item in other if item not in base]
    return other


def text(value: Any) -> str:
    if not isinstance(value, str):
        raise Refusal("a value is missing or is not text; if it contains a colon and a space, put it in quotes")
    return value


def sequence(value: Any) -> list[Any]:
    if isinstance(value, dict):
        raise Refusal("must be a list; start each entry with a hyphen and a space")
    return value if isinstance(value, list) else [] if value is None else [value]


def texts(value: Any) -> list[str]:
    return [text(item) for item in sequence(value)]


def mapping(value: Any) -> dict[str, Any]:
    if value is not None and not isinstance(value, dict):
        raise Refusal("must be a mapping; write its entries as NAME: VALUE, and check their indentation")
    return value or {}


def is_true(value: Any) -> bool:
    return str(value).lower() in ("true", "yes", "y", "on")


def entry(value: Any, main: str, others: Collection[str]) -> dict[str, Any]:
    """Return `value` as a mapping with the keys `main` and `others`. Plain text is short for `{main: text}`."""
    found = {main: value} if isinstance(value, str) else mapping(value)
    for key in found:
        if key != main and key not in others and not key.startswith("x-"):
            raise Refusal(f"`{key}` {unknown_key(key, [main, *others])}")
    return found


def unknown_key(key: str, known: Collection[str]) -> str:
    if hidden := hidden_character(key):
        return f"contains the character {hidden}; type the line again"
    return f"is not a known key; {did_you_mean(key, list(known)) or 'check its indentation, or remove it'}"


def split_words(line: str) -> tuple[list[str], str]:
    """Split a command as Compose does, without a shell. Also return the rest, from the first operator such as `&&`."""
    words: list[str] = []
    position, starts_word = 0, True
    while position < len(line) and line[position] not in ";&|<>":
        if line[position] in " \t\r\n":
            position, starts_word = position + 1, True
            continue
        if not (part := _WORD_PART.match(line, position)):
            raise Refusal("has an open quote or a final backslash; correct it, or write the command as a list")
        if starts_word:
            words.append("")
        escaped = part[2] or part[3] or ""
        words[-1] += part[1] or re.sub(r"(?s)\\(.)", lambda escape: _ESCAPES.get(escape[1], escape[1]), escaped)
        position, starts_word = part.end(), False
    # The 2 in `2>FILE` belongs to the operator, and is not a word.
    is_descriptor = line.startswith(">", position) and not starts_word and words[-1][:1].isdigit()
    return words[:-1] if is_descriptor else words, line[position:]


def _words(line: str, warn: Callable[[str], None]) -> list[str]:
    words, rest = split_words(line)
    if rest:
        warn(f"as in Compose, it ends at the first {rest[0]}; to run all of it, pass it to `sh -c`")
    return words


def _assignments(value: Any) -> dict[str, str | None]:
    if isinstance(value, list):
        return {name: rest if sign else None for name, sign, rest in (item.partition("=") for item in texts(value))}
    return {name: None if item is None else text(item) for name, item in mapping(value).items()}


def _named(value: Any) -> dict[str, dict[str, Any]]:
    entries = dict.fromkeys(texts(value)) if isinstance(value, list) else mapping(value)
    return {name: mapping(keys) for name, keys in entries.items()}


def _build(value: Any, place: Place) -> dict[str, Any]:
    build: dict[str, Any] = {"context": value} if isinstance(value, str) else dict(mapping(value))
    # The result is not needed: this refuses a value that is not text.
    texts([build[key] for key in ("context", "dockerfile", "dockerfile_inline", "target") if key in build])
    if "context" in build and not re.match(r"\w+://|git@|github\.com/", build["context"]):
        build["context"] = place.resolve(build["context"])
    return build | {"args": _assignments(build.get("args"))}


def port_range(ports: str) -> range:
    found = re.fullmatch(r"([0-9]{1,5})(?:-([0-9]{1,5}))?", ports)
    if not found or not int(found[1]) <= int(found[2] or found[1]) < 65536:
        raise Refusal("a port is not a number up to 65535; write it as in 8080:80, and set the variables that it uses")
    return range(int(found[1]), int(found[2] or found[1]) + 1)


def _ports(value: Any) -> Iterator[dict[str, Any]]:
    if isinstance(value, str):
        address, _, protocol = value.partition("/")
        *_, published, target = f":{address}".split(":")
    else:
        port = entry(value, "target", ("published", "protocol", "host_ip", "mode", "name", "app_protocol"))
        target, published, protocol = (text(port.get(key) or "") for key in ("target", "published", "protocol"))
    targets, outer = port_range(target), port_range(published) if published else range(0)
    if outer and len(targets) not in (1, len(outer)):
        raise Refusal("two port ranges differ in length; make them equal")
    for index, number in enumerate(targets):
        own = str(outer[index]) if len(outer) == len(targets) else published
        yield {"target": number, "published": own, "protocol": protocol.lower() or "tcp"}


def _mount(value: Any, place: Place) -> dict[str, Any]:
    if isinstance(value, str):
        parts = value.split(":")
        if re.match(r"[A-Za-z]:(\\|/.*:/)|\.+\\", value):
            raise Refusal("has a Windows path; write the path that the files have on this machine")
        if len(parts) > 3 or not all(parts):
            raise Refusal(
                "an entry does not have the form SOURCE:TARGET; correct it, or set the variables that it uses"
            )
        source, target, options = ("", value, "") if len(parts) == 1 else (*parts, "")[:3]
        kind = "bind" if source.startswith((".", "/", "~")) else "volume"
        value = {"type": kind, "source": source, "target": target, "read_only": "ro" in options.split(",")}
    mount = entry(value, "target", ("type", "source", "read_only", "bind", "volume", "tmpfs", "image", "consistency"))
    kind, source = text(mount.get("type")), text(mount.get("source", ""))
    return {
        "type": kind,
        "source": place.resolve(source) if kind == "bind" else source,
        "target": posixpath.normpath(text(mount.get("target"))),
        "read_only": is_true(mount.get("read_only")),
        "subpath": text(mapping(mount.get("volume")).get("subpath", "")),
    }


def _grant(value: Any, key: str) -> dict[str, Any]:
    """Return a *grant*, an entry of a service's `secrets` or `configs`, with the absolute path of its file."""
    grant = entry(value, "source", ("target", "uid", "gid", "mode"))
    source = text(grant.get("source"))
    target = posixpath.join("/run/secrets" if key == "secrets" else "/", text(grant.get("target", source)))
    return grant | {"target": target}


def command_of(service: Service) -> list[str]:
    """Return the entry point and the command, as far as the compose file gives them."""
    return [*service.get("entrypoint", []), *service.get("command", [])]


def script_index(words: list[str]) -> int | None:
    """Return the position of the script in a command such as `sh -c SCRIPT`."""
    has_shell = False
    for index, word in enumerate(words[:-1]):
        if has_shell and re.fullmatch("-[a-z]*c[a-z]*", word):
            return index + 1
        has_shell |= posixpath.basename(word) in ("sh", "bash", "ash", "dash")
    return None
