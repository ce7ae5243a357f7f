"""Settings of a service description, and how they are written into its text."""

import tomllib
from collections.abc import Iterable, MutableMapping
from pathlib import Path
from typing import Any, NamedTuple

import tomlkit

from replica_manager.services.errors import ServiceError
from replica_manager.system.durable_files import rewrite_file


class Setting(NamedTuple):
    """A value for one key."""

    key: tuple[str | int, ...]
    value: bool | int | str | tuple[str, ...] | None
    """None removes the key."""
    extends: bool = False
    """The value's items are added to those that the list already has."""

    def __str__(self) -> str:
        *tables, name = self.key
        if self.value is None:
            return f"no `{name}`"
        value = tomlkit.item(list(self.value) if isinstance(self.value, tuple) else self.value).as_string()
        text = f"{value[1:-1]} in {name}" if self.extends else f"{name} = {value}"
        if len(tables) == 2:
            return f"{text} under [[{tables[0]}]] number {int(tables[1]) + 1}"
        return text + "".join(f" under [{table}]" for table in tables)


def with_settings(text: str, settings: Iterable[Setting]) -> str:
    """Return a description with these settings. Its comments and its other lines are kept.

    Raises:
        ServiceError: the edit would change the meaning of other lines.
    """
    for setting in settings:
        wanted = tomllib.loads(text)
        _assign(wanted, setting)
        document = tomlkit.parse(text.removesuffix("\n") + "\n")  # tomlkit would continue an unfinished line.
        _assign(document, setting)
        text = tomlkit.dumps(document)
        if _values(text) != wanted:
            raise ServiceError("The description has a layout that cannot be edited.", f"Write {setting} yourself.")
    return text


def replace_content(path: Path, former: bytes, content: bytes) -> None:
    """Atomically replace the content of a file. Its owner, its mode and any symbolic link to it are kept.

    Raises:
        ServiceError: the file no longer has the `former` content, or cannot be written.
    """
    target, hint = path.resolve(), "Write the recommended settings into it yourself."
    try:
        if target.read_bytes() != former:
            raise ServiceError(f"{path} was edited during the rehearsal, so it is left as it is.", hint)
        rewrite_file(target, content)
    except OSError as error:
        raise ServiceError(f"{path} cannot be written: {error.strerror}.", hint) from error


def _assign(document: MutableMapping[str, Any], setting: Setting) -> None:
    table: Any = document
    *tables, name = setting.key
    for part in tables:
        if isinstance(part, str) and part not in table:
            table[part] = {}
        table = table[part]
    if setting.value is None:
        table.pop(name, None)
    elif not isinstance(setting.value, tuple):
        table[name] = setting.value
    elif setting.extends and name in table:
        table[name].extend([item for item in setting.value if item not in table[name]])
    else:
        table[name] = list(setting.value)


def _values(text: str) -> dict[str, Any] | None:
    try:
        return tomllib.loads(text)
    except tomllib.TOMLDecodeError:
        return None
