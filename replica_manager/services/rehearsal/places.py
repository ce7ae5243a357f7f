"""Names the file, table or header that a difference is about, so that its repetitions can be recognized. No I/O."""

import re
from collections.abc import Iterable
from pathlib import PurePosixPath
from typing import Final

from exec_wrapper.protocol import streams
from exec_wrapper.protocol.description import CONTAINER_ROOT, OUTSIDE_STORE, StoreSpec
from exec_wrapper.protocol.image_interface import PHP_SESSIONS
from exec_wrapper.stores.files.names import cache_directory, is_database, is_disposable
from exec_wrapper.stores.files.selection import Selection

BODY, HEAD, HEADER = "reply body", "reply head", "header "
_VARYING: Final = re.compile(
    r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}"
    r"|(?<![A-Za-z0-9])(?:(?=[A-Za-z]*\d)[A-Za-z0-9]{8,}|[A-Za-z]{20,}|\d+(?![A-Za-z0-9]))"
)


def inner(text: str) -> str:
    """Return a path, or a text with paths, as the application in a container sees them."""
    return re.sub(rf"(?<![\w/]){CONTAINER_ROOT}/", "/", text)


def generalize(text: str) -> str:
    """Replace numbers and generated names by `*`."""
    return _VARYING.sub("*", text)


def place_of(label: str) -> str:
    """Return where a difference in an update is. Output that waits for a visit is a part of a reply."""
    return BODY if label.startswith(f"{OUTSIDE_STORE}: file {streams.KEY}") else label


def counted_stores(stores: Iterable[StoreSpec]) -> list[str]:
    """Return the stores that requests should write to. PHP gets one for sessions even if the service has none."""
    return [store.name for store in stores if inner(store.options.get("path", "")) != PHP_SESSIONS]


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
