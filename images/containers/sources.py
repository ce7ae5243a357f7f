"""The value of `image` under `[container]`.

Source: containers-transports(5).
"""

import ipaddress
import re
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from images.errors import RecipeInvalid

_FILE_TRANSPORTS: Final = ("dir", "docker-archive", "oci", "oci-archive", "sif", "tarball")
_STORE_TRANSPORTS: Final = ("containers-storage", "docker-daemon", "ostree")
_COMPONENT: Final = r"[a-z0-9][a-z0-9._-]*"
_REFERENCE: Final = re.compile(
    rf"(?P<repository>(?:(?P<host>[A-Za-z0-9.-]+)(?::[0-9]+)?/)?{_COMPONENT}(?:/{_COMPONENT})*)"
    r"(?::(?P<tag>\w[\w.-]{0,127}))?(?:@(?P<digest>sha256:[0-9a-f]{64}))?",
    re.ASCII,
)


@dataclass(frozen=True, slots=True)
class Source:
    """Where an image comes from."""

    name: str
    """As skopeo takes it."""
    repository: str = ""
    """Set for an image in a registry."""
    is_loopback: bool = False
    path: Path | None = None
    """Set for an image in a file or a directory."""

    def at(self, digest: str) -> str:
        """Return the name under which to fetch the image with this digest. Only a registry keeps earlier ones."""
        return f"docker://{self.repository}@{digest}" if self.repository else self.name


def parse_source(text: str, directory: Path) -> Source:
    """Return the source that a description in `directory` names.

    Raises:
        RecipeInvalid: it is malformed. The message does not repeat it, because it may contain a password.
    """
    transport, _, rest = text.partition(":")
    if transport in _FILE_TRANSPORTS and rest:
        file, colon, member = rest.partition(":")
        path = directory.absolute() / file
        return Source(f"{transport}:{path}{colon}{member}", path=path)
    if transport in _STORE_TRANSPORTS and rest:
        return Source(text)
    if re.search(r"@(?!sha256:)", text):
        hint = "Write NAME:TAG or NAME@sha256:DIGEST, and log in with `skopeo login REGISTRY`."
        raise RecipeInvalid("The name of an image cannot contain a user or a password.", hint)
    found = _REFERENCE.fullmatch(text.removeprefix("docker://"))
    if found is None or text.startswith(".") or text.endswith((".tar", ".tar.gz", ".tgz")):
        hint = "Write REGISTRY/NAME:TAG with the name in lower case, or docker-archive:FILE for a saved image."
        raise RecipeInvalid("This is not the name of an image.", hint)
    # skopeo refuses a tag next to a digest. Docker ignores the tag.
    version = f"@{found['digest']}" if found["digest"] else f":{found['tag'] or 'latest'}"
    return Source(f"docker://{found['repository']}{version}", found["repository"], is_loopback(found["host"] or ""))


def is_loopback(host: str) -> bool:
    """Return whether a registry's host, without its port, is this machine."""
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"
