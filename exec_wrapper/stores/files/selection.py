"""Which paths belong to a file store.

A store has a directory. It holds either everything in it that is not excluded, or a single file. The files that SQLite
keeps beside a database go with the database.
"""

import fnmatch
import glob
import os
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from exec_wrapper.errors import UsageError
from exec_wrapper.protocol.description import DESCRIPTION_PATH, Description, StoreSpec
from exec_wrapper.stores.files.edits import parent_of

SQLITE_ENDINGS = (".sqlite", ".sqlite3")
"""A path in `state` that the image lacks is a file if it has one of these endings, and otherwise a directory."""
FILE_ENDINGS = (*SQLITE_ENDINGS, ".db", ".db3", ".json", ".toml", ".yaml", ".yml", ".xml", ".csv", ".txt")
"""The same for a container. Other descriptions may rely on getting a directory with a name such as `graph.db`."""
SQLITE_SUFFIXES = ("-wal", "-shm", "-journal")
_SUFFIXES = tuple(map(os.fsencode, SQLITE_SUFFIXES))


class Exclusions:
    """The paths in a store's directory that are not state, relative to it."""

    def __init__(self, patterns: Sequence[str], only: str = "") -> None:
        """With `only`, all other names in the directory are excluded.

        A pattern that begins with a slash is a path in which `*` stands for a part of one name. Others are shell
        patterns, for the whole path if they have a slash, and otherwise for each name.
        """
        stripped = [pattern.rstrip("/") for pattern in patterns]
        self.only = os.fsencode(only)
        self.is_empty = not (patterns or only)
        self._paths = _compile([pattern for pattern in stripped if "/" in pattern])
        self._names = _compile([pattern for pattern in stripped if "/" not in pattern])

    def matches(self, path: bytes) -> bool:
        """Whether a path is excluded, given that its directory is not."""
        if self.is_empty:
            return False
        database = path.rpartition(b"-")[0] if path.endswith(_SUFFIXES) else path
        if self.only:
            return b"/" not in path and self.only not in (path, database)
        # Excluding only the log of an SQLite database would hide committed changes.
        return self._is_listed(database) or (not path.endswith(b"-wal") and self._is_listed(path))

    def covers(self, path: bytes) -> bool:
        """Whether a path or one of its directories is excluded."""
        while path and not self.matches(path):
            path = parent_of(path)
        return bool(path)

    def _is_listed(self, path: bytes) -> bool:
        return bool(self._names.match(path.rpartition(b"/")[2]) or self._paths.match(path))


class Selection:
    """A file store in terms of absolute paths. It does not follow symbolic links."""

    def __init__(self, options: Mapping[str, Any]) -> None:
        """The options are `path`, and either `is_file` or the patterns `exclude`."""
        self.path: str = options["path"]
        self.only: str = os.path.basename(self.path) if options.get("is_file") else ""
        self.directory = os.path.dirname(self.path) if self.only else self.path
        self.patterns: Sequence[str] = options.get("exclude", ())
        self._exclusions = Exclusions(self.patterns, self.only)

    def holds(self, path: str) -> bool:
        """Whether a path is state."""
        inner = path.removeprefix(self.directory + "/")
        return inner != path and not self._exclusions.covers(os.fsencode(inner))

    def excludes(self, path: str) -> bool:
        """Whether `state_exclude` keeps a path from being state."""
        return path.startswith(self.path + "/") and not self.holds(path)

    def tops(self) -> list[str]:
        """Return the paths at or below which all of the state is. They need not exist."""
        return [self.path, *(self.path + suffix for suffix in SQLITE_SUFFIXES if self.only)]

    def excluded_patterns(self) -> list[str]:
        """Return the patterns of `state_exclude` as absolute paths."""
        return [self.path + pattern for pattern in self.patterns if pattern.startswith("/")]

    def find_excluded(self) -> Iterator[str]:
        """Yield existing paths that match a pattern, and that no symbolic link leads to."""
        for pattern in self.excluded_patterns():
            yield from (path for path in glob.iglob(pattern) if self.excludes(path) and os.path.realpath(path) == path)


def selections(description: Description) -> list[Selection]:
    """Return the file stores of a service that runs on this file system, under their real paths."""
    found = []
    for options in (spec.options for spec in description.stores if spec.kind == "files"):
        given = Selection(options)
        found.append(Selection({**options, "path": str(Path(os.path.realpath(given.directory), given.only))}))
    return found


def shim_patterns(stores: Sequence[Selection]) -> list[str]:
    """Return the stores' paths for the shim's page, and then the excluded ones, each followed by `!`."""
    excluded = [pattern + "!" for store in stores for pattern in store.excluded_patterns()]
    return [*(path for store in stores for path in store.tops()), *excluded]


def with_single_files(description: Description) -> Description:
    """Mark the stores that are single files. A build decides this once, since a request may delete such a file.

    Raises:
        UsageError: such a file is in a directory of the system, or has excluded paths.
    """

    def marked(spec: StoreSpec) -> StoreSpec:
        path = Path(spec.options["path"])
        if not (path.is_file() if path.exists() else path.name.endswith(FILE_ENDINGS)):
            return spec
        own = (description.state_directory, description.shim_path, DESCRIPTION_PATH)
        if any(path.parent in Path(place).parents for place in own) or (path.parent / "etc/hosts").exists():
            raise UsageError(
                f"the state file {path} is in a directory of the system; move it to a directory of the service"
            )
        if spec.options.get("exclude"):
            raise UsageError(f"{path} is a file, so state_exclude cannot name a path in it; remove that path")
        return replace(spec, options={**spec.options, "is_file": True})

    return replace(description, stores=[marked(spec) if spec.kind == "files" else spec for spec in description.stores])


def _compile(patterns: Sequence[str]) -> "re.Pattern[bytes]":
    return re.compile(os.fsencode("|".join(map(_translate, patterns)) or "(?!)"))


def _translate(pattern: str) -> str:
    if pattern.startswith("/"):
        return "[^/]*".join(map(re.escape, pattern[1:].split("*"))) + r"\Z"
    return fnmatch.translate(pattern)
