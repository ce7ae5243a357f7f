"""Gets the image of `[container]` into a catalog's cache, and pins its source to its digest.

A *pin* is a file with the digest and a *fingerprint* of the source. It holds as long as the fingerprint stays the same.
A tag in a registry has a constant fingerprint, so only a refresh resolves it again. The fingerprint of an archive or a
build context changes with its files. Other local sources have none, and are asked for their digest each time.
"""

import hashlib
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from exec_wrapper.protocol.image_interface import PHP_SESSIONS
from images.catalog import Catalog
from images.containers import cache
from images.containers.cache import ContainerImage
from images.containers.configuration import parse_configuration
from images.containers.dockerfile import Context
from images.containers.sources import Source, parse_source
from images.containers.tools import Tools, require
from images.containers.unpacking import flatten
from images.errors import BuildFailed, RecipeInvalid
from images.layers import exclusive
from images.progress import Report, open_progress
from images.services.schema import Container
from replica_manager.system.durable_files import replace_file

_FOR_UMOCI: Final = ("--dest-compress-format=gzip", "--dest-compress-level=0", "--remove-signatures")
"""umoci reads no zstd, and skopeo mislabels uncompressed layers. Level 0 makes both gzip at the cost of a copy."""


def open_container(
    container: Container,
    directory: Path,
    catalog: Catalog,
    report: Report = lambda _: None,
    *,
    is_refresh: bool = False,
    cell_files: Sequence[Path] = (),
) -> ContainerImage:
    """Return the image that a description in `directory` names. Fetch or build it unless the catalog has it.

    A build gets none of the keys that the `cell_files` name.

    Raises:
        ImageError: a tool is missing, or the image cannot be read, built or used on this platform.
    """
    require("skopeo", "umoci")
    cached, progress = cache.cache_directory(catalog), open_progress("container", 1, report)
    source: Source | Context
    if container.image:
        source = parse_source(container.image, directory)
    else:
        source = Context(container, directory, [catalog.directory], cell_files)
    pin = cached / "sources" / _key(source, container)
    with exclusive(pin.with_suffix(".lock"), progress, "the container image"):
        fingerprint = _fingerprint(source)
        pinned = "" if is_refresh else _pinned(pin, fingerprint)
        if pinned and (image := cache.find(cached, pinned)):
            return image
        pin.with_suffix(".log").unlink(missing_ok=True)
        with progress.step(source_label(container)), _work_directory(pin.with_suffix(".work")) as work:
            tools = Tools(work, pin.with_suffix(".log"), progress)
            built = Source(source.build(tools)) if isinstance(source, Context) else source
            image = _fetch(built, pinned if built.repository else "", container.tls_verify, cached, tools)
            progress.note(image.digest)
        if _fingerprint(source) == fingerprint:  # If not, the image may be that of either version.
            replace_file(pin, f"{image.digest} {fingerprint}".encode())
        return image


def source_label(container: Container) -> str:
    """Return how manifests and messages name the source."""
    return container.image or f"built from {container.build}"


def _key(source: Source | Context, container: Container) -> str:
    if isinstance(source, Source):
        return hashlib.sha256(ascii(source.name).encode()).hexdigest()[:32]
    settings = (source.directory, source.dockerfile, container.target, sorted(container.build_args.items()))
    return hashlib.sha256(ascii(settings).encode()).hexdigest()[:32]


def _fingerprint(source: Source | Context) -> str | None:
    if isinstance(source, Context):
        return source.fingerprint()
    if source.path is None:
        return "registry" if source.repository else None
    if not source.path.exists():
        raise RecipeInvalid(f"There is no file or directory {source.path}.", "Correct `image` under [container].")
    status = source.path.stat()  # Unlike the time of modification, that of the last change cannot be set back.
    return f"{status.st_ino}-{status.st_size}-{status.st_ctime_ns}" if source.path.is_file() else None


def _pinned(pin: Path, fingerprint: str | None) -> str:
    digest, _, recorded = pin.read_text().partition(" ") if pin.exists() else ("", "", "")
    return digest if recorded == fingerprint else ""


def _fetch(source: Source, pinned: str, tls_verify: bool, cached: Path, tools: Tools) -> ContainerImage:
    is_insecure = source.is_loopback or not tls_verify  # Otherwise registries.conf(5) decides.
    inspect = ("inspect", "--tls-verify=false") if is_insecure else ("inspect",)

    def current_digest() -> str:
        return "sha256:" + hashlib.sha256(tools.skopeo(*inspect, "--raw", source.name)).hexdigest()

    digest = pinned or current_digest()
    if source.repository and "@" in source.name and source.name != source.at(digest):
        raise BuildFailed(f"The registry has sent {digest} in place of {source.name}.", "Use another registry.")
    if image := cache.find(cached, digest):
        return image
    layout, tree = f"{tools.directory}/layout:image", tools.directory / cache.TREE_FILE
    options = (*_FOR_UMOCI, "--retry-times=2", *(["--src-tls-verify=false"] if is_insecure else []))
    tools.skopeo("copy", *options, source.at(digest), f"oci:{layout}")
    if not source.repository and current_digest() != digest:
        raise BuildFailed(f"{source.name} changed while it was read.", "Build again.")
    config = parse_configuration(tools.skopeo("inspect", "--config", "--raw", f"oci:{layout}"))
    found = flatten(tools.directory / "layout", "image", tree, tools)
    if PHP_SESSIONS not in config.volumes and found.has_php_sessions:  # as with Debian's or Ubuntu's PHP
        config = replace(config, volumes=[*config.volumes, PHP_SESSIONS])
    return cache.add(cached, ContainerImage(digest, config, tree, found.size_mib))


@contextmanager
def _work_directory(directory: Path) -> Iterator[Path]:
    removal = ["rm", "-rf", "--one-file-system", "--", str(directory)]  # It copes with any depth, unlike `shutil`.
    subprocess.run(removal, check=True)  # what a killed build has left
    directory.mkdir()
    try:
        yield directory
    finally:
        subprocess.run(removal, check=True)
