"""The secrets of one site: a private directory with one file per secret.

A secret is generated once and never replaced, because the state of a cell depends on it (password hashes, signed
cookies). To choose a value, the operator can create its file before the first build. An empty file `.NAME.made` shows
that a secret has existed, so that its loss is an error.
"""

import os
import secrets
import tempfile
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from images.errors import RecipeInvalid
from images.input_limits import read_limited
from images.typed_text import NotText, decode_text

SECRETS_DIRECTORY_NAME: Final = "secrets"
SALT: Final = ".salt"
"""A random value that goes into the image's input digest, so that a weak password cannot be guessed from it."""
_SECRET_BYTES: Final = 32


def ensure_secrets(directory: Path, names: Iterable[str], variables: Iterable[str] = ()) -> dict[str, bytes]:
    """Return the secrets `names` and the salt, by name; generate those that do not exist yet.

    The result also has the secrets `variables`, which must exist and may have several lines.

    Raises:
        RecipeInvalid: a secret is empty or lost.
        OSError: the directory cannot be written.
    """
    found = {}
    for name in (*names, SALT):
        create_secret(directory, name)
        found[name] = read_secret(directory, name).encode()
    for name in (variable for variable in variables if variable not in found):
        value = variable_value(_read_text(directory / name))
        if not value:
            raise RecipeInvalid(f"The secret {directory / name} is empty.", "Correct it.")
        found[name] = value.encode()
    return found


def variable_value(text: str) -> str:
    """Return the value of a variable, given its file's text. One with several lines loses only the last newline."""
    line = text.rstrip("\n")
    return line if line.isprintable() else text.removesuffix("\n")


def create_secret(directory: Path, name: str) -> None:
    """Generate a secret of 64 hexadecimal digits in a private directory, unless it exists.

    Raises:
        RecipeInvalid: it has existed, and is lost.
        OSError: the directory cannot be written.
    """
    path, mark = directory / name, directory / f".{name}.made"
    if mark.exists() and not path.exists():  # In this order, because a concurrent build creates the mark last.
        hint = f"Put it back from a backup. Only if no data or image depends on it, delete {mark} to get a new one."
        raise RecipeInvalid(f"The secret {path} is missing, although it has existed.", hint)
    create_once(path, secrets.token_hex(_SECRET_BYTES) + "\n")
    if name != SALT and path.stat().st_size:
        _create(mark, "")


def create_once(path: Path, content: str) -> None:
    """Create a secret file unless it exists, and make its directory private.

    Raises:
        OSError: the directory cannot be written.
    """
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    path.parent.chmod(0o700)
    _create(path.with_name(".gitignore"), "*\n")
    _create(path, content)


def read_secret(directory: Path, name: str, *, is_trimmed: bool = False) -> str:
    """Return one secret, without the newline that ends its file. If `is_trimmed`, without any white space around it.

    Raises:
        RecipeInvalid: it is empty, or not one line of text.
        OSError: it does not exist or cannot be read.
    """
    path = directory / name
    value = _read_text(path).rstrip("\n")
    value = value.strip() if is_trimmed else value
    if not value or not value.isprintable():
        raise RecipeInvalid(
            f"The secret {path} must be one non-empty line of text.", "Correct it, or delete it to have one generated."
        )
    return value


def _read_text(path: Path) -> str:
    try:
        return decode_text(read_limited(path))
    except NotText as error:
        raise RecipeInvalid(f"The secret {path} {error}.", error.hint) from error


def _create(path: Path, content: str) -> None:
    """Atomically create `path` with mode 0600, unless it exists."""
    if path.exists():
        return
    with tempfile.NamedTemporaryFile("w", dir=path.parent, prefix=".new-") as file:
        file.write(content)
        file.flush()
        os.fsync(file.fileno())
        try:
            os.link(file.name, path)
        except FileExistsError:
            return  # A concurrent build created it.
