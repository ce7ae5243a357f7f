"""Recognizes the keys, passwords and data of cells, so that no build gets them.

A file is private because of its place, or because it has the content of a key. The content gives away hard links and
copies. Places come from the names that SPARE uses, and from every cell file in the directories that a build reads.
"""

import base64
import os
import re
import stat
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from images.input_limits import TEXT_BYTES_MAX, load_toml
from images.services.schema import FRONT_KEY
from images.services.secrets import SALT, SECRETS_DIRECTORY_NAME

SMALL_BYTES_MAX: Final = 256 * 1024
"""No larger file is taken for a key."""
_KEY_BYTES_MIN: Final = 16
"""A shorter content could be that of another file by chance."""
_ISSUED_BYTES_MAX: Final = 4096
"""The file of an operator or a proxy has a key and two certificates."""
_BACKUP_KEYS: Final = "backup-keys"
_KEY_NAMES: Final = (
    "approval.key",
    _BACKUP_KEYS,
    *(f"{SECRETS_DIRECTORY_NAME}/{name}" for name in (FRONT_KEY, SALT)),
)
_STATE_MARK: Final = ".spare-cell"
_STATE_FILE_MAGIC: Final = b"\xf5SPST\r\n\x1a"
"""Begins a backup; see docs/internals/formats/state-files.md."""
_KEY_SETTINGS: Final = (("http", "tls_key"), ("front", "key"))
_DATA_SETTINGS: Final = (
    *(("cell", "state_dir"), ("cell", "runtime_dir"), ("hypervisor", "image_dir"), ("service", "record")),
    *(("backup", "directory"), ("backup", "repository"), ("server", "storage")),
)
_PUBLIC: Final = re.compile(r".*\.(crt|json)|known-hosts|\.gitignore")
"""The files among the keys whose copies an application may have."""
_ED25519_START: Final = bytes.fromhex("302e020100300506032b657004220420")
"""Precedes the 32 bytes of a private key in PKCS #8. Source: RFC 8410, section 7."""


class PrivateFiles:
    """What no build of one site may read."""

    def __init__(self, site: Path, cell_files: Iterable[Path] = ()) -> None:
        """Find the private files of `site`, and those that the `cell_files` name."""
        self._site = _real(site)
        self._places: set[Path] = set()
        self._secrets: set[Path] = set()
        """The services' own secrets. A description may name one, but a copy of a directory must not include it."""
        self._keys: dict[int, set[bytes]] = {}
        """The contents of the keys, by size."""
        self._approvers: set[str] = set()
        self._examined: set[Path] = set()
        self._add_secrets(self._site / SECRETS_DIRECTORY_NAME)
        for file in filter(None, [os.environ.get("SPARE_APPROVAL_KEY")]):
            self._add_keys(Path(file))
        for cell_file in cell_files:
            self._add_cell(cell_file)
        self.examine(self._site)

    def examine(self, directory: Path) -> None:
        """Add what a directory, and those above it, show to be private. Examine a whole tree before you judge it."""
        real = _real(directory)
        for place in (real, *real.parents):
            # In a directory such as /tmp, another user could write a cell file that takes files out of the build.
            if place not in self._examined and (place == real or not _is_shared(place)):
                self._examine_entries(place)

    def _examine_entries(self, directory: Path) -> None:
        self._examined.add(directory)
        for name in _KEY_NAMES if directory == self._site else (_BACKUP_KEYS,):
            self._add_keys(directory / name)
        if os.path.exists(directory / SALT):
            self._add_secrets(directory)
        if os.path.exists(directory / _STATE_MARK):
            self._add_data(directory)
        for place in (directory, directory / "keys"):
            if _is_key_directory(place):
                self._add_keys(place)
        for file in directory.glob("*.toml"):
            self._add_cell(file)

    def has(self, path: Path, *, is_named: bool = False) -> bool:
        """Return whether a path is private, or leads to a private file. `is_named` allows a secret of the service."""
        real = _real(path)
        places = (real, *real.parents)
        if not self._places.isdisjoint(places) or not (is_named or self._secrets.isdisjoint(places)):
            return True
        size = _size(real)
        content = _read_start(real, size if size in self._keys else _ISSUED_BYTES_MAX)
        is_state = content.startswith(_STATE_FILE_MAGIC)
        return is_state or content in self._keys.get(size, ()) or self._is_issued_key(content)

    def _add_cell(self, file: Path) -> None:
        """Add what a cell file names. Its other settings need not be valid, and any other TOML file adds nothing."""
        try:
            document = load_toml(_read_start(file, TEXT_BYTES_MAX).decode("utf-8-sig"))
        except ValueError:
            return
        if not (any(_values(document, "cell", "name")) and "service" in document):
            return
        directory = _real(file).parent
        self._places.add(_real(file))
        self._approvers.update(_values(document, "approval", "public_key"))
        for name in _KEY_NAMES:
            self._add_keys(directory / name)
        for setting in _KEY_SETTINGS:
            for value in _values(document, *setting):
                self._add_keys(directory / os.path.expanduser(value))
        for setting in _DATA_SETTINGS:
            for value in _values(document, *setting):
                self._add_data(directory / os.path.expanduser(value))
        self._add_data(directory / "var/cell")
        self.examine(directory)

    def _add_secrets(self, directory: Path) -> None:
        if self._site.is_relative_to(_real(directory)):
            return
        self._secrets.update(map(_real, (directory, *directory.glob("*"))))
        for path in (*(directory / name for name in ("gateway", FRONT_KEY, SALT)), *directory.glob(".outside-*")):
            self._add_keys(path)

    def _add_data(self, path: Path) -> None:
        if not self._site.is_relative_to(_real(path)):  # Backups may be written into the site's own directory.
            self._places.add(_real(path))
            self._add_keys(path / "keys")

    def _add_keys(self, path: Path) -> None:
        if self._site.is_relative_to(_real(path)):
            return
        for file in (path, *path.rglob("*")):
            self._places.add(_real(file))
            if not _PUBLIC.fullmatch(file.name) and len(content := _read_small(file)) >= _KEY_BYTES_MIN:
                self._keys.setdefault(len(content), set()).add(content)

    def _is_issued_key(self, content: bytes) -> bool:
        """Recognize the file of an operator or a proxy, and the key that approves images, wherever they are kept."""
        key = _pem_block(content, "PRIVATE KEY")
        if key.startswith(_ED25519_START) and len(seed := key.removeprefix(_ED25519_START)) == 32:
            return Ed25519PrivateKey.from_private_bytes(seed).public_key().public_bytes_raw().hex() in self._approvers
        return bool(key) and _has_cell_certificate(content)


def _is_key_directory(directory: Path) -> bool:
    if os.path.exists(directory / "operator-authority.key"):
        return True
    has_keys = any(os.path.exists(directory / name) for name in ("authority.key", "signing", "witness-0.key"))
    return has_keys and _has_cell_certificate(_read_small(directory / "authority.crt"))


def _is_shared(directory: Path) -> bool:
    with suppress(OSError):
        return bool(directory.stat().st_mode & stat.S_IWOTH)
    return True


def _has_cell_certificate(content: bytes) -> bool:
    return b"spare://" in _pem_block(content, "CERTIFICATE")


def _pem_block(content: bytes, kind: str) -> bytes:
    """Return the first block of this kind; nothing if there is none, or it is damaged."""
    text = content.partition(f"-----BEGIN {kind}-----".encode())[2].partition(b"-----")[0]
    with suppress(ValueError):
        return base64.b64decode(text)
    return b""


def _values(document: dict[str, Any], section: str, key: str) -> Iterator[str]:
    """Yield the texts of a setting, which may be a list, or be in an array of tables."""
    for table in _listed(document.get(section)):
        values = _listed(table.get(key)) if isinstance(table, dict) else []
        yield from (value for value in values if isinstance(value, str) and value and "\0" not in value)


def _listed(value: object) -> list[Any]:
    return value if isinstance(value, list) else [value]


def _real(path: Path) -> Path:
    return Path(os.path.realpath(path))


def _size(path: Path) -> int:
    """Return the size of a regular file; 0 for anything else."""
    with suppress(OSError):
        status = path.stat()
        return status.st_size if stat.S_ISREG(status.st_mode) else 0
    return 0


def _read_small(path: Path) -> bytes:
    return _read_start(path, SMALL_BYTES_MAX) if _size(path) <= SMALL_BYTES_MAX else b""


def _read_start(path: Path, bytes_max: int) -> bytes:
    """Return nothing for a file that is not regular, or cannot be read. A build does not read it either."""
    if _size(path):
        with suppress(OSError), path.open("rb") as file:
            return file.read(bytes_max)
    return b""
