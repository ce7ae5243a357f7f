"""Names the file, table or header that a difference is about, so that its repetitions can be recognized. No I/O."""

import re
from collections.abc import Iterable
from pathlib import PurePosixPath
from typing import Final

from exec_wrapper.protocol.description import CONTAINER_ROOT, StoreSpec
from exec_wrapper.stores.files.selection import Selection

BODY, HEAD, HEADER = "reply body", "reply head", "header "
_VARYING: Final = re.compile(
    r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}"
    r"|(?<![A-Za-z0-9])(?:(?=[A-Za-z]*\d)[A-Za-z0-9]{8,}|[A-Za-z]{20,}|\d+(?![A-Za-z0-9]))"
)
_LOG: Final = re.compile(r"(?:[/._-]log(?:\.txt)?|/logs?/[^/]+\.(?:txt|out))(?:[.-][\d*.-]+)?\Z")
_RECORDS: Final = re.compile(r"audit|journal|transaction|commit|event|history|ledger|order|\bwal\b|\A[\d*]+\.log")
"""Logs that are data. LevelDB keeps its latest writes in a file such as `000003.log`."""
_CACHE: Final = re.compile(r"\.?caches?|__pycache__|templates_c")
_TEMPORARY: Final = ("/tmp/", "/var/tmp/", "/run/", "/dev/shm/")  # noqa: S108 - in the guest


def inner(text: str) -> str:
    """Return a path, or a text with paths, as the application in a container sees them."""
    return re.sub(rf"(?<![\w/]){CONTAINER_ROOT}/", "/", text)


def generalize(text: str) -> str:
    """Replace numbers and generated names by `*`."""
    return _VARYING.sub("*", text)


def file_of(label: str, stores: Iterable[StoreSpec]) -> str:
    """Return the path of the file that a store's label names, or an empty text if it names none."""
    name, _, rest = label.removesuffix(" (metadata)").partition(": file ")
    roots = [Selection(store.options).directory for store in stores if store.name == name and store.kind == "files"]
    return inner(str(PurePosixPath(roots[0], rest))) if roots else ""


def subject_of(label: str, stores: Iterable[StoreSpec]) -> str:
    """Return what the labels of all rows of a table, or of all files with similar names, have in common."""
    if path := file_of(label, stores):
        return cache_directory(path) or generalize(path)
    return generalize(re.sub(r", (?:old )?row .*", "", label, flags=re.DOTALL))


def unlisted_subject(path: str) -> str:
    """Return what the warnings about files outside the stores are grouped by. That is usually their directory."""
    if is_disposable(path) or is_database(path):
        return cache_directory(path) or generalize(path.removesuffix("-wal"))
    return generalize(str(PurePosixPath(path).parent))


def labels_in(notice: str) -> list[str]:
    """Return the labels in the notice of a stray change."""
    places = re.sub(r" and \d+ more\Z", "", notice.partition(" changed ")[2])
    return re.split(r", (?=[^\s,:]+: )", places) if places else []


def is_log(path: str) -> bool:
    """Return whether a file is named like a diagnostic log."""
    return path.startswith("/") and bool(_LOG.search(path)) and not _RECORDS.search(PurePosixPath(path).name.lower())


def cache_directory(path: str) -> str:
    """Return the innermost part of `path` that is named like a cache, or an empty text. Sessions are not a cache."""
    parts = [PurePosixPath(path), *PurePosixPath(path).parents] if path.startswith("/") else []
    return "" if "sess" in path.lower() else next((str(one) for one in parts if _CACHE.fullmatch(one.name)), "")


def is_disposable(path: str) -> bool:
    """Return whether the name of a file or directory says that the service can lose it."""
    return is_log(path) or bool(cache_directory(path)) or path.endswith((".pid", ".lock", "/logs"))


def is_database(path: str) -> bool:
    """Return whether a file is named like an SQLite database or its log."""
    return bool(re.search(r"\.(?:db|sqlite)3?(?:-wal)?\Z", path))


def is_data(path: str) -> bool:
    """Return whether a file must be taken for data. Of temporary files, only sessions and databases are."""
    return not is_disposable(path) and (not is_temporary(path) or "sess" in path.lower() or is_database(path))


def is_temporary(path: str) -> bool:
    """Return whether a file is in a directory that is empty whenever a domain starts."""
    return path.startswith(_TEMPORARY)
