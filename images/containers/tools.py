"""Runs skopeo, umoci and buildah.

They find the operator's registry credentials by themselves, so none is ever in a command line. A registry may repeat
them in an error, though, so they are removed from all output.
"""

import base64
import json
import os
import shutil
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from images.child_process import run
from images.errors import BuildFailed, BuildToolMissing
from images.progress import ProgressLog

_HINTS: Final = {
    ("unauthorized", "authentication required", "access to the resource is denied", "invalid username"): (
        "Check the image's name, and log in with `skopeo login REGISTRY` as the user who builds."
    ),
    ("manifest unknown", "name unknown"): "Check the name and the tag. If a pinned image was deleted, pass --refresh.",
    ("x509:", "HTTP response to HTTPS client"): (
        "Put the registry's authority into /etc/containers/certs.d, or write tls_verify = false under [container]."
    ),
    ("no image found in",): "Domains run linux/amd64. Build the image for that platform too.",
    ("dial tcp",): "Check that this machine reaches the registry, or use docker-archive:FILE.",
    ("discards what RUN writes",): (
        "Without overlay storage, this buildah would discard what RUN writes to a volume. Move VOLUME below each RUN."
    ),
    ("cgroups in hybrid mode",): "crun does not work on this machine. Run: apt-get install runc",
}


@dataclass(frozen=True, slots=True)
class Tools:
    """The surroundings of one fetch."""

    directory: Path
    """Private and temporary."""
    log: Path
    progress: ProgressLog

    def run(
        self,
        command: Sequence[str],
        purpose: str,
        *,
        secrets: Sequence[str] = (),
        hint: str = "",
        mount: Sequence[str] = (),
    ) -> None:
        """Run a command as `child_process.run` does. `purpose` completes the sentence "Cannot ...".

        Raises:
            BuildFailed: it failed.
            DiskFull: no space left.
        """
        # A credential helper may need any variable.
        environment = {**os.environ, "TMPDIR": str(self.directory), "LC_ALL": "C.UTF-8"}
        try:
            run(command, self.progress, self.log, environment, (*secrets, *_credentials()), mount)
        except BuildFailed as error:
            last = error.output[-1] if error.output else "no output"
            reason = last.partition('level=fatal msg="')[2].removesuffix('"').replace("\\", "") or last
            reason = "".join(filter(str.isprintable, reason)).strip()[:1000]
            tail = "\n".join(error.output[-4:])
            hint = next((text for signs, text in _HINTS.items() if any(sign in tail for sign in signs)), hint)
            raise BuildFailed(f"Cannot {purpose}: {reason}", f"{hint} {error.hint}".strip(), error.output) from error

    def skopeo(self, *arguments: str) -> bytes:
        """Run skopeo for the platform of domains, and return its standard output. Errors as for `run`."""
        output = self.directory / "output"
        command = ["skopeo", "--override-os=linux", "--override-arch=amd64", f"--tmpdir={self.directory}", *arguments]
        self.run(["sh", "-c", 'exec "$@" > "$0"', str(output), *command], "read the container image")
        return output.read_bytes()


def require(*programs: str) -> None:
    """Raise `BuildToolMissing` unless these programs are installed, and the user is root."""
    if os.geteuid() != 0:
        raise BuildToolMissing("Container images can only be unpacked as root.", "Run the command with sudo.")
    if missing := [program for program in programs if shutil.which(program) is None]:
        raise BuildToolMissing(f"[container] needs {' and '.join(missing)}.", f"apt-get install {' '.join(missing)}")


def credential_files() -> list[Path]:
    """Return the files in which the tools look for credentials.

    Source: containers-auth.json(5).
    """
    home, variables = Path.home(), os.environ
    return [
        *map(Path, filter(None, [variables.get("REGISTRY_AUTH_FILE")])),
        Path(variables.get("XDG_RUNTIME_DIR") or "/run", "containers/auth.json"),
        Path(f"/run/containers/{os.getuid()}/auth.json"),
        Path(variables.get("XDG_CONFIG_HOME") or home / ".config", "containers/auth.json"),
        Path(variables.get("DOCKER_CONFIG") or home / ".docker", "config.json"),
        home / ".dockercfg",
    ]


def _credentials() -> Iterator[str]:
    for path in credential_files():
        # The tools report a file that they cannot use.
        with suppress(OSError, ValueError, LookupError, AttributeError, TypeError):
            document = json.loads(path.read_bytes())
            for entry in document.get("auths", document).values():  # `.dockercfg` has the entries at its top.
                password = base64.b64decode(entry.get("auth", "")).decode(errors="replace").partition(":")[2]
                yield from filter(None, (entry.get("auth"), password, entry.get("identitytoken")))
