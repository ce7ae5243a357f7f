"""Builds a Dockerfile with buildah.

buildah gets a copy of the context that has exactly the files of its fingerprint. So no change is missed, and
`COPY . .` cannot put the site's secrets, a cell's keys or the catalog into the image.
"""

import hashlib
import os
import re
import shlex
import shutil
import stat
import subprocess
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

from images.containers import volume_runtime
from images.containers.ignore_file import IgnoreFile
from images.containers.sources import is_loopback
from images.containers.tools import Tools, credential_files, require
from images.errors import RecipeInvalid
from images.input_limits import read_limited
from images.manifest import file_digest
from images.services.private_files import PrivateFiles
from images.services.schema import DESCRIPTION_FILE, Container
from images.services.secrets import SALT, SECRETS_DIRECTORY_NAME
from images.services.variable_files import is_variable_file

_SITE_FILES: Final = (DESCRIPTION_FILE, "spare.toml", "spare.state.json")
_READABLE: Final = os.R_OK | os.X_OK
_REGISTRIES: Final = Path("/etc/containers/registries.conf")
_HINT: Final = 'If the Dockerfile needs BuildKit, build it with Docker and write image = "docker-daemon:NAME:TAG".'


class Context:
    """A Dockerfile and the files that it may copy."""

    def __init__(
        self, container: Container, site: Path, withheld: Sequence[Path] = (), cell_files: Sequence[Path] = ()
    ) -> None:
        """Find the Dockerfile of a description in `site`. Its own files, `withheld` and `PrivateFiles` are left out.

        Raises:
            RecipeInvalid: there is no such directory or Dockerfile, or a pattern in `.dockerignore` is malformed.
        """
        self._container, self._site, self._cell_files = container, site, cell_files
        self.directory = (site / (container.build or "")).resolve()
        if not self.directory.is_dir():
            raise RecipeInvalid(f"There is no directory {self.directory}.", "Name the Dockerfile's context in `build`.")
        names = [container.dockerfile] if container.dockerfile else ["Dockerfile", "Containerfile"]
        if (dockerfile := self._first(names)) is None:
            raise RecipeInvalid(f"There is no file {self.directory / names[0]}.", "Correct `build` or `dockerfile`.")
        self.dockerfile = dockerfile
        ignored = self._first([f"{dockerfile}.dockerignore", ".dockerignore", ".containerignore"])
        self._ignored, self._ignore_file = IgnoreFile(ignored), ignored or self.directory / ".dockerignore"
        private = (site, *(site / name for name in _SITE_FILES), *withheld, *credential_files())
        self._withheld = {path.resolve() for path in private} - {self.directory}
        if (site / "var/images").is_dir() or (site / "var/cell").is_dir():  # Otherwise it is the application's.
            self._withheld.add((site / "var").resolve())

    def fingerprint(self) -> str:
        """Return a digest of all that the build reads, apart from base images and downloads.

        Raises:
            RecipeInvalid: the context has a file such as `.env`, which `.dockerignore` neither ignores nor names.
        """
        digest = hashlib.sha256(repr(read_limited(self.dockerfile)).encode())
        self._refuse_variable_files(entries := self._entries())
        for path in entries:
            content = os.readlink(path) if path.is_symlink() else file_digest(path) if path.is_file() else ""
            digest.update(ascii((str(path.relative_to(self.directory)), path.lstat().st_mode, content)).encode())
        return digest.hexdigest()

    def build(self, tools: Tools) -> str:
        """Build the image in the directory of `tools`, and return its name for skopeo.

        Raises:
            ImageError: buildah is missing or has failed.
        """
        require("buildah")
        work, container = tools.directory, self._container
        self._copy(work / "context")
        arguments = [f"{name}={value}" for name, value in container.build_args.items()]
        (work / "ignored").write_text("!*\n")  # Without any pattern, buildah may read the context's own file.
        (work / "registries").write_text(_registries(" ".join((self.dockerfile.read_text("latin-1"), *arguments))))
        command = [
            *("env", f"--chdir={work}/context", "buildah", f"--root={work}/storage", f"--runroot={work}/run"),
            *(f"--registries-conf={work}/registries", "build", "--format=docker", "--platform=linux/amd64"),
            # With `--isolation=chroot`, a base image's programs could reach this machine's files.
            *("--isolation=oci", "--network=host", "--cap-drop=CAP_MKNOD,CAP_NET_RAW"),
            *_runtime_options(work),
            *([] if container.tls_verify else ["--tls-verify=false"]),
            *([f"--target={container.target}"] if container.target else []),
            *(f"--build-arg={argument}" for argument in arguments),
            *(f"--file={self.dockerfile}", f"--ignorefile={work}/ignored", f"--tag=dir:{work}/built", "."),
        ]
        tools.run(command, f"build {self.dockerfile}", secrets=arguments, hint=_HINT)
        return f"dir:{work}/built"

    def has_unasked(self, path: Path) -> bool:
        """Return whether a file is in the context's directory, and `.dockerignore` neither ignores nor names it."""
        if not path.is_relative_to(self.directory):
            return False
        parts = path.relative_to(self.directory).parts
        return not (self._ignored.has(parts) or self._ignored.asks_for(parts))

    def _first(self, names: Sequence[str]) -> Path | None:
        return next((self.directory / name for name in names if (self.directory / name).is_file()), None)

    def _entries(self) -> list[Path]:
        """Return the files, links and directories that go into the copy of the context, in a fixed order."""
        private = PrivateFiles(self._site, self._cell_files)
        found = list(self._walk(self.directory, private))
        # A link is copied as a link, and leads nowhere if its target is left out.
        return [path for path in found if not private.has(path.parent if path.is_symlink() else path)]

    def _refuse_variable_files(self, entries: Sequence[Path]) -> None:
        """To leave such a file out could break the application silently, so the operator must decide."""
        names = filter(is_variable_file, (path.relative_to(self.directory) for path in entries if path.is_file()))
        if name := next((name for name in names if self.has_unasked(self.directory / name)), None):
            raise RecipeInvalid(
                f"{self.directory / name} may have passwords, and would enter the build.",
                f"Add the line `{name}` at the end of {self._ignore_file}. If the application reads the file when it"
                f" runs, add a [[file]] for it. If the build needs it and may see it, write `!{name}` instead.",
            )

    def _walk(self, directory: Path, private: PrivateFiles) -> Iterator[Path]:
        """Yield what is not ignored. `private` learns from each directory, so it knows all only at the end."""
        private.examine(directory)
        if private.has(directory):
            return
        for path in sorted(directory.iterdir()):
            parts = path.relative_to(self.directory).parts
            is_ignored = self._ignored.has(parts)
            may_have_exception = is_ignored and self._ignored.may_keep_below(parts) and os.access(path, _READABLE)
            if path in self._withheld or (is_ignored and not may_have_exception):
                continue
            kind = stat.S_IFMT(path.lstat().st_mode)
            if kind in (stat.S_IFREG, stat.S_IFLNK) and not is_ignored:
                yield path
            elif kind == stat.S_IFDIR and not (path / SECRETS_DIRECTORY_NAME / SALT).exists():  # not another site
                below = list(self._walk(path, private))
                if below or not is_ignored:
                    yield from (path, *below)

    def _copy(self, target: Path) -> None:
        target.mkdir()
        for path in self._entries():
            copy = target / path.relative_to(self.directory)
            if path.is_symlink() or path.is_file():
                shutil.copy2(path, copy, follow_symlinks=False)
            else:
                copy.mkdir()
                shutil.copymode(path, copy)


def _runtime_options(work: Path) -> list[str]:
    """Choose the OCI runtime, and put `volume_runtime` in front of it if this buildah needs that."""
    runtime = shutil.which("runc")  # Unlike crun, it supports every layout of cgroups.
    if b"--compat-volumes" in subprocess.run(["buildah", "build", "--help"], capture_output=True, check=False).stdout:
        return [f"--runtime={runtime}"] if runtime else []
    command = [sys.executable, "-I", "-S", volume_runtime.__file__, f"{work}/storage", runtime or "crun"]
    script = work / "runtime"
    script.write_text(  # buildah asks for the container's state many times, which needs no interpreter.
        f'#!/bin/sh\ncase " $* " in *" --bundle "*) exec {shlex.join(command)} "$@";; esac\n'
        f'exec {shlex.quote(command[-1])} "$@"\n'
    )
    script.chmod(0o700)
    return [f"--runtime={script}"]


def _registries(mentioned: str) -> str:
    """Return this machine's registries.conf(5), with Docker's rules for short names and for registries on loopback."""
    own = _REGISTRIES.read_text() if _REGISTRIES.exists() else ""
    settings = re.sub(r"(?m)^\s*#.*", "", own)
    search = "" if "unqualified-search-registries" in settings else 'unqualified-search-registries = ["docker.io"]\n'
    hosts = {host + port for host, port in re.findall(r"([\w.-]+)(:[0-9]+)?", mentioned) if is_loopback(host)}
    new = sorted(host for host in hosts if f'"{host}"' not in settings)
    return search + settings + "".join(f'\n[[registry]]\nlocation = "{host}"\ninsecure = true\n' for host in new)
