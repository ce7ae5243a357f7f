"""The login tokens: one for each role, in files that only their owner can read."""

import os
import re
import secrets
from collections.abc import Mapping
from pathlib import Path
from typing import Literal, get_args

from replica_manager.protocol.control_errors import ControlError
from replica_manager.system.durable_files import replace_file

Role = Literal["viewer", "admin"]
ROLES: tuple[Role, ...] = get_args(Role)
_TOKEN = re.compile(rb"[A-Za-z0-9_-]{32,256}")
"""Long enough that guessing needs no rate limit, and valid in a URL fragment and a header without escaping."""
_FILE_BYTES_MAX = 1024


class TokenUnusable(ControlError):
    """Raised at startup when a token file cannot be used. The message never contains a token."""


def token_file(directory: Path, role: Role) -> Path:
    """Return the file that holds the token of `role`."""
    return directory / f"{role}.token"


def default_directory(cell: str) -> Path:
    """Return this user's directory for the tokens of a cell."""
    return Path(os.environ.get("XDG_STATE_HOME") or Path.home() / ".local/state") / "spare/dashboard" / cell


def load_tokens(directory: Path) -> Mapping[Role, str]:
    """Return the token of each role, and create those that are missing.

    Raises:
        TokenUnusable: a file cannot be read or created, is open to other users, or holds no valid token.
    """
    try:
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        tokens = {role: _load(token_file(directory, role)) for role in ROLES}
    except OSError as error:
        hint = "name a writable directory with --token-dir"
        raise TokenUnusable(f"the login tokens in {directory} cannot be used: {error.strerror}", hint) from error
    if tokens["viewer"] == tokens["admin"]:
        raise TokenUnusable(f"the two login tokens in {directory} are equal", "delete one file to get a new token")
    return tokens


def role_of(tokens: Mapping[Role, str], presented: str) -> Role | None:
    """Return the role whose token is `presented`. The time taken does not depend on how much of a token matches."""
    matches = [role for role, token in tokens.items() if secrets.compare_digest(token.encode(), presented.encode())]
    return matches[0] if matches else None


def login_url(address: str, token: str) -> str:
    """Return the URL that logs in. Browsers send a fragment neither to the server nor in `Referer`."""
    return f"{address}#token={token}"


def _load(path: Path) -> str:
    if not path.exists():
        replace_file(path, secrets.token_urlsafe(32).encode() + b"\n")
    hint = "delete the file to get a new token"
    with open(os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC), "rb") as file:
        status = os.fstat(file.fileno())
        if status.st_mode & 0o077 or status.st_uid not in (0, os.geteuid()):
            raise TokenUnusable(f"other users have access to {path}", f"{hint}, or make it yours with mode 0600")
        token = (file.read(_FILE_BYTES_MAX) or b"").strip()
    if not _TOKEN.fullmatch(token):
        raise TokenUnusable(f"{path} must contain 32 to 256 letters, digits, '-' or '_'", hint)
    return token.decode()
