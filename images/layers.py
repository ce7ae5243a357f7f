"""Layers: archives that are slow to build and shared between images, cached in the catalog's `.layers`.

A layer is keyed by its inputs and reused until a build asks for newer packages. Rebuilding an image after a change to
the project's own code therefore does not contact the Debian mirrors.

The catalogs of one machine also share their layers through a cache. A catalog adopts only a recent layer from it, so
that a new site does not start with packages that lack security updates.

A layer in which a package has generated a key belongs to one site, or to one recipe in one catalog. It is never shared.
"""

import hashlib
import os
import shlex
import shutil
import tarfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Final

from exec_wrapper.adapters import supervisor
from exec_wrapper.adapters.shim import portable
from images.bootstrap import LAYER_FORMAT, Workshop, bootstrap_base, bootstrap_kernel, compile_shim, run_compiler
from images.child_process import run
from images.generated_secrets import UNUSED_BY_SERVICES, generated_secrets
from images.java_agent import COMPILER_HOME, COMPILER_PACKAGES, COMPILER_RELEASE, javac_arguments, write_jar
from images.manifest import file_digest
from images.progress import ProgressLog
from images.recipe import ImageDefinition, Recipe
from images.services.secrets import SALT
from replica_manager.system.locks import locked

CACHE_VARIABLE: Final = "SPARE_CACHE_DIR"
SHARED_AGE_S_MAX: Final = 7 * 86400
_KEY_CHARACTERS: Final = 16
_COMPILER_PACKAGES: Final = ("gcc", "libc6-dev")
_DIGEST_SUFFIX: Final = ".sha256"


def shared_cache() -> Path:
    """Return the directory of the layers that all catalogs of this machine share. It may be deleted at any time."""
    return Path(os.environ.get(CACHE_VARIABLE) or "/var/cache/spare").absolute() / "layers"


class LayerStore:
    """The layers of one catalog."""

    def __init__(self, directory: Path, is_refresh: bool, shared: Path | None = None) -> None:
        """Use the layers in `directory`.

        Args:
            directory: created when needed.
            is_refresh: rebuild each requested layer with the newest packages.
            shared: see `shared_cache`. If it is unusable, the layers are built without it.
        """
        self._shared = shared
        self._directory = directory
        self._is_refresh = is_refresh

    def kernel(self, recipe: Recipe, workshop: Workshop) -> Path:
        """Return the unpacked kernel package of `recipe`.

        Raises:
            BuildFailed: the layer cannot be built.
            DiskFull: no space left.
        """
        make = partial(bootstrap_kernel, recipe.release, recipe.kernel_package, workshop=workshop)
        return self._get("kernel", (recipe.release, recipe.kernel_package), make, workshop)

    def base(self, definition: ImageDefinition, workshop: Workshop) -> Path:
        """Return the root file system with the packages of an image.

        Raises:
            BuildFailed: the layer cannot be built.
            DiskFull: no space left.
        """
        recipe, service = definition.recipe, definition.service
        made_of = (recipe.release, *recipe.packages)
        owner = repr((recipe.name, service.secrets.get(SALT) if service else None))
        common, own = (self._path("base", key, workshop) for key in (made_of, (*made_of, owner)))
        find_secrets = partial(generated_secrets, deleted=UNUSED_BY_SERVICES if service else ())
        with exclusive(common.with_suffix(".lock"), workshop.progress, "the base layer"):
            if not self._is_refresh and _is_intact(own):
                workshop.progress.note("from an earlier build")
                return own
            if not self._is_refresh and (_is_intact(common) or self._adopt(common)) and not find_secrets(common):
                workshop.progress.note("from an earlier build")
            else:
                fresh = workshop.directory / common.name
                bootstrap_base(recipe.release, recipe.packages, fresh, workshop)
                if find_secrets(fresh):
                    _publish(fresh, own)
                    return own
                own.unlink(missing_ok=True)
                _publish(fresh, common)
            self._share(common)
        return common

    def shim(self, release: str, source: bytes, workshop: Workshop) -> Path:
        """Return the shim, compiled from `source` for the C library of `release`.

        Raises:
            BuildFailed: the shim cannot be built.
            DiskFull: no space left.
        """

        def make(target: Path) -> None:
            compile_shim(self.compiler(release, workshop), source, target, workshop)

        return self._get("shim", (release, hashlib.sha256(source).hexdigest()), make, workshop, suffix=".so")

    def supervisor(self, release: str, source: bytes, workshop: Workshop) -> Path:
        """Like `shim`, for the supervisor."""

        def make(target: Path) -> None:
            command = shlex.join(supervisor.compile_command("result", "source.c"))
            run_compiler(self.compiler(release, workshop), {"source.c": source}, command, "result", target, workshop)

        return self._get("shim", (release, hashlib.sha256(source).hexdigest()), make, workshop, suffix="")

    def portable_programs(self, files: dict[str, bytes], workshop: Workshop) -> dict[str, bytes]:
        """Return the content of `portable.RESULTS` by path, given `portable.build_files`; errors as for `shim`."""
        paths = {Path(path).name: path for path in portable.RESULTS}

        def make(target: Path) -> None:
            compiler = self.compiler(portable.RELEASE, workshop, portable.PACKAGES)
            command = f"sh -e {portable.SCRIPT}; tar --create --file results.tar {' '.join(paths)}"
            run_compiler(compiler, files, command, "results.tar", target, workshop)

        digests = tuple(hashlib.sha256(content).hexdigest() for content in files.values())
        with tarfile.open(self._get("shim", digests, make, workshop)) as tar:
            return {paths[entry.name]: file.read() for entry in tar if (file := tar.extractfile(entry))}

    def compiler(self, release: str, workshop: Workshop, packages: tuple[str, ...] = _COMPILER_PACKAGES) -> Path:
        """Return a root file system with the C compiler of `release`; errors as for `shim`."""
        make = partial(bootstrap_base, release, packages, workshop=workshop)
        return self._get("compiler", (release, *packages), make, workshop)

    def java_agent(self, sources: dict[str, bytes], workshop: Workshop) -> Path:
        """Return the jar that is compiled from `sources`; errors as for `shim`."""

        def make(target: Path) -> None:
            unpack = partial(unpack_compiler, workshop=workshop)
            compile_agent(self._get("jdk", COMPILER_PACKAGES, unpack, workshop), sources, target, workshop)

        return self._get("agent", (repr(sources),), make, workshop, suffix=".jar")

    def _get(
        self,
        kind: str,
        made_of: tuple[str, ...],
        make: Callable[[Path], None],
        workshop: Workshop,
        suffix: str = ".tar",
    ) -> Path:
        """Return the layer of this kind that is made of these inputs. Call `make` to write it unless a cache has it."""
        layer = self._path(kind, made_of, workshop, suffix)
        with exclusive(layer.with_suffix(".lock"), workshop.progress, f"the {kind} layer"):
            if self._is_refresh or not (_is_intact(layer) or self._adopt(layer)):
                fresh = workshop.directory / layer.name
                make(fresh)
                _publish(fresh, layer)
            elif kind == "kernel":  # A cached shim is not shown, because its step may have installed packages.
                workshop.progress.note("from an earlier build")
            self._share(layer)
        return layer

    def _path(self, kind: str, made_of: tuple[str, ...], workshop: Workshop, suffix: str = ".tar") -> Path:
        key_text = "\n".join((str(LAYER_FORMAT), str(workshop.source_date_epoch), kind, *made_of))
        key = hashlib.sha256(key_text.encode()).hexdigest()[:_KEY_CHARACTERS]
        return self._directory / f"{kind}-{key}{suffix}"

    def _adopt(self, layer: Path) -> bool:
        """Take a recent layer from the shared cache. Return whether the catalog has it intact afterwards."""
        if self._shared is None or not _is_recent(self._shared / layer.name):
            return False
        with suppress(OSError):
            _link(self._shared / layer.name, layer)
        return _is_intact(layer)

    def _share(self, layer: Path) -> None:
        """Offer a layer to the other catalogs, unless they have a newer one, and delete the outdated ones."""
        if self._shared is None:
            return
        with suppress(OSError):
            self._shared.mkdir(0o700, parents=True, exist_ok=True)  # A layer holds the addresses of the mirrors.
            for path in self._shared.iterdir():
                if not _is_recent(path):
                    path.unlink()
            offered = self._shared / layer.name
            if _is_recent(layer) and not (offered.exists() and offered.stat().st_mtime >= layer.stat().st_mtime):
                _link(layer, offered)


def _is_recent(path: Path) -> bool:
    try:
        return 0 <= time.time() + 1 - path.stat().st_mtime < SHARED_AGE_S_MAX
    except OSError:
        return False


def _link(layer: Path, target: Path) -> None:
    """Make `target` a hard link to a layer, or a copy with its time on another file system. So too for its digest."""
    for source, path in ((layer, target), (layer.with_suffix(_DIGEST_SUFFIX), target.with_suffix(_DIGEST_SUFFIX))):
        unfinished = path.with_name(f".{os.getpid()}-{path.name}")
        try:
            try:
                os.link(source, unfinished)
            except OSError:
                shutil.copy2(source, unfinished)
            os.replace(unfinished, path)
        finally:
            unfinished.unlink(missing_ok=True)


def _publish(fresh: Path, layer: Path) -> None:
    digest_file = layer.with_suffix(_DIGEST_SUFFIX)
    fresh_digest = fresh.with_suffix(_DIGEST_SUFFIX)
    fresh_digest.write_text(file_digest(fresh) + "\n")
    # A crash between the two renames leaves a digest that does not match; the next build then rebuilds the layer.
    os.replace(fresh, layer)
    os.replace(fresh_digest, digest_file)


def _is_intact(layer: Path) -> bool:
    try:
        expected = layer.with_suffix(_DIGEST_SUFFIX).read_text().strip()
        return file_digest(layer) == expected
    except FileNotFoundError:
        return False


# -- locks ---------------------------------------------------------------------------------------------------
# File locks that serialize builds. The kernel releases them when the process exits, even after a crash.


@contextmanager
def exclusive(path: Path, progress: ProgressLog, what: str) -> Iterator[None]:
    """Hold the lock `path` during the block, and report progress while waiting for it.

    Args:
        path: the lock file; it is not deleted afterwards.
        progress: shows that the build is waiting.
        what: what the other build is working on, for display.

    Raises:
        OSError: the lock file cannot be created.
    """
    path.parent.mkdir(parents=True, exist_ok=True)
    with locked(path, on_wait=lambda: progress.tick(f"waiting for another build of {what}")):
        yield


def unpack_compiler(target: Path, workshop: Workshop) -> None:
    """Archive a root file system with a JDK, so that neither this machine nor a guest needs one.

    Like a kernel, the packages need no installation.
    """
    bootstrap_kernel(COMPILER_RELEASE, ",".join(COMPILER_PACKAGES), target, workshop)


def compile_agent(compiler: Path, sources: dict[str, bytes], target: Path, workshop: Workshop) -> None:
    """Write the jar `target`.

    Raises:
        BuildFailed: the compiler failed.
        DiskFull: no space left.
    """
    root = workshop.directory / "java-compiler"
    root.mkdir()
    for name, content in sources.items():
        (root / name).write_bytes(content)
    # Without /proc, the loader cannot find libraries relative to the program.
    environment = {**workshop.environment(), "LD_LIBRARY_PATH": f"{COMPILER_HOME}/lib"}
    for command in (
        ["tar", "--extract", "--directory", str(root), "--file", str(compiler)],
        ["chroot", str(root), f"{COMPILER_HOME}/bin/javac", *javac_arguments(sources, "/classes")],
    ):
        run(command, workshop.progress, workshop.log, environment)
    write_jar(root / "classes", root, target)
    shutil.rmtree(root)
