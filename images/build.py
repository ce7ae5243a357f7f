"""Builds an image: recipe → layers → root file system → initrd and disk → manifest → catalog.

A build works in a hidden directory of the catalog and publishes the image with one rename, so an interrupted build
leaves the catalog unchanged. The build removes the hidden directory; after a `kill -9`, the next build of that image
does.

An image is an immutable directory, named by its manifest's digest. It is built reproducibly by mmdebstrap, in
namespaces that end with the builder; mkosi and similar tools need loop devices, or chroots that outlive a crash.
genext2fs writes the disk, because `mke2fs -d` copies change times and is not reproducible. Bytecode is compiled without
timestamps, since resetting file times would make it stale.

The initrd holds only busybox and the needed drivers, uncompressed, because an emulated processor loads it. The disk has
a journal, without which ext4 may not flush on `fdatasync`. A few database files are not reproducible, so the manifest
has a digest of their rows. Process 1 is a shell script, because systemd boots slowly under emulation. Never pass
`tsc=reliable`: an emulated processor can miscalibrate its clock, and the flag disables the kernel's correction.
"""

import errno
import hashlib
import os
import shutil
import subprocess
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, nullcontext
from pathlib import Path
from typing import Final

import msgspec

from exec_wrapper.adapters.shim import SUPERVISOR, portable, whole_source
from exec_wrapper.adapters.supervisor import path_beside
from exec_wrapper.protocol.description import DESCRIPTION_PATH, Description
from images.bootstrap import Workshop, assemble_rootfs
from images.catalog import Catalog, Image, image_directory_name, open_image
from images.child_process import run, spare_memory_mib
from images.containers.tree import Tree
from images.errors import BuildFailed, BuildToolMissing, DiskFull, ImageCorrupt
from images.initrd import Kernel, build_initrd, read_busybox, read_kernel
from images.java_agent.installation import AGENT_PATH, SOURCES_PREFIX
from images.layers import LayerStore, exclusive, shared_cache
from images.manifest import (
    COMMON_PROCESSOR,
    DISK_FILE,
    IMAGE_FILES,
    INITRD_FILE,
    KERNEL_FILE,
    MANIFEST_FILE,
    MANIFEST_FORMAT,
    RELEASE_PARAMETER,
    ROOTFS_FILE,
    ChangedProgram,
    Manifest,
    ManifestFile,
    describe_file,
    encode_manifest,
    manifest_digest,
)
from images.npm import fetch_packages
from images.overlay import GUEST_ROOT, PROJECT_ROOT, BuildInputs, OverlayFile, collect_inputs, write_overlay
from images.progress import BuildProgress, ProgressLog, Report, open_progress
from images.recipe import RECIPES, ImageDefinition, canonical_recipe, define_image
from images.wheels import NO_WHEELS, Wheels, fetch_wheels
from replica_manager.system.release import release

__all__ = ["BuildProgress", "build", "build_definition", "check_tools"]

STEP_COUNT: Final = 7
"""Must equal the number of steps in `_run_steps`."""
FREE_MIB_MIN: Final = 1024
"""Free space that a build needs in addition to the copies of the image's content."""
_USUAL_CONTENT_MIB_MAX: Final = 4096
"""A disk is sparse, and its content is unknown before the build. A build of more may end with `DiskFull` later."""
_TOOLS: Final = {"mmdebstrap": "mmdebstrap", "unshare": "util-linux", "setpriv": "util-linux"}
_REMOVAL_TRIES: Final = 5
_OUTPUT_LINES_SHOWN: Final = 12
_SHIM: Final = f"{GUEST_ROOT}/exec_wrapper/adapters/shim"


def build(
    recipe_name: str,
    catalog: Catalog,
    report: Report,
    variant: str | None = None,
    *,
    is_refresh: bool = False,
    recipes: Path = RECIPES,
    project_root: Path = PROJECT_ROOT,
) -> Image:
    """Return the image of a recipe. Build it unless the catalog has one that was built from the same inputs.

    Args:
        recipe_name: `RECIPE` or `RECIPE+VARIANT`.
        report: called in this thread with each progress report.
        variant: a variant of the recipe; `None` for the plain image.
        is_refresh: always build, with the newest packages from the mirrors.
        project_root: the directory that contains the project's own packages.

    Raises:
        RecipeUnknown: the recipe or the variant does not exist.
        RecipeInvalid: the recipe contains an error.
        BuildToolMissing: a required program is not installed.
        BuildFailed: a step failed.
        DiskFull: there is not enough space.
    """
    definition = define_image(recipe_name, variant, recipes)
    return build_definition(definition, catalog, report, is_refresh=is_refresh, project_root=project_root)


def build_definition(
    definition: ImageDefinition,
    catalog: Catalog,
    report: Report,
    *,
    is_refresh: bool = False,
    project_root: Path = PROJECT_ROOT,
) -> Image:
    """Return the image of a recipe that is already loaded or compiled; see `build`."""
    inputs = collect_inputs(definition, project_root)
    progress = open_progress(definition.name, STEP_COUNT, report)
    with _named_disk_errors(catalog.directory):
        catalog.directory.mkdir(parents=True, exist_ok=True)
        with exclusive(catalog.directory / ".locks" / definition.name, progress, definition.name):
            existing = None if is_refresh else _reuse(catalog, definition, inputs)
            return existing or _build_new(definition, inputs, catalog, progress, is_refresh)


def check_tools() -> None:
    """Check that this machine can build images.

    Raises:
        BuildToolMissing: a required program is not installed, or this process may not mount file systems.
    """
    if os.geteuid() != 0:
        raise BuildToolMissing("Images can only be built as root.", "Run the command with sudo.")
    missing = {program: package for program, package in _TOOLS.items() if shutil.which(program) is None}
    missing |= missing_disk_tools()
    if missing:
        names, packages = ", ".join(missing), " ".join(sorted(set(missing.values())))
        raise BuildToolMissing(f"Images cannot be built without {names}.", f"apt-get install {packages}")
    probe = subprocess.run(["unshare", "--mount", "true"], capture_output=True, text=True, check=False)
    if probe.returncode:
        raise BuildToolMissing(
            f"Building an image mounts file systems, which fails here ({probe.stderr.strip()}).",
            "Build it with CAP_SYS_ADMIN, as in a privileged container, and outside a chroot.",
        )


def _reuse(catalog: Catalog, definition: ImageDefinition, inputs: BuildInputs) -> Image | None:
    image = catalog.find_by_input(definition.name, inputs.digest)
    intact = image and _intact_image(catalog, image.directory)
    if intact is not None:
        # A name resolves to its newest image, so mark the one that was just requested as the newest.
        os.utime(intact.directory)
    return intact


def _build_new(
    definition: ImageDefinition, inputs: BuildInputs, catalog: Catalog, progress: ProgressLog, is_refresh: bool
) -> Image:
    check_tools()
    _check_space(catalog.directory, definition)
    log = _private_directory(catalog.directory / ".logs") / f"{definition.name}.log"
    log.unlink(missing_ok=True)
    with _work_directory(catalog.directory, definition.name) as directory:
        secrets = tuple(value.decode() for value in definition.service.secrets.values()) if definition.service else ()
        recipe = definition.recipe
        workshop = Workshop(directory, log, recipe.source_date_epoch, progress, secrets, _memory_mib(recipe.disk_mib))
        layers = LayerStore(_private_directory(catalog.directory / ".layers"), is_refresh, shared_cache())
        return _run_steps(definition, inputs, catalog, workshop, layers)


def _memory_mib(disk_mib: int) -> int:
    """Return the tmpfs size for a build, or 0 if there is not enough memory."""
    needed_mib = disk_mib + FREE_MIB_MIN
    return needed_mib if needed_mib <= spare_memory_mib() else 0


def _private_directory(directory: Path) -> Path:
    """Create a directory that only its owner can access: mirror and proxy URLs in it may contain passwords."""
    directory.mkdir(exist_ok=True)
    directory.chmod(0o700)  # An earlier release may have created it world-readable.
    return directory


def _run_steps(
    definition: ImageDefinition, inputs: BuildInputs, catalog: Catalog, workshop: Workshop, layers: LayerStore
) -> Image:
    recipe, progress = definition.recipe, workshop.progress
    result = workshop.directory / "image"
    result.mkdir()
    with progress.step("kernel"):
        kernel = read_kernel(layers.kernel(recipe, workshop), recipe.modules)
        (result / KERNEL_FILE).write_bytes(kernel.image)
    with progress.step("Debian packages"):
        base = layers.base(definition, workshop)
        adapter = _adapter_files(definition, inputs, layers, workshop) + _java_agent(inputs, layers, workshop)
    npm_lock = definition.service.npm_lock if definition.service else ""
    with progress.step("libraries" if npm_lock else "Python libraries"):
        wheels = _fetch_wheels(definition, inputs, workshop)
        locks = [file.content for file in inputs.files if file.path == npm_lock]
        modules = fetch_packages(locks[-1], os.path.dirname(npm_lock)) if locks else ()
    with progress.step("root file system"):
        overlay = workshop.directory / "overlay.tar"
        write_overlay(overlay, (*wheels.files, *modules, *inputs.files, *adapter), recipe.source_date_epoch)
        with _named_step_errors() if definition.service else nullcontext():
            container = definition.container.archive if definition.container else None
            assemble_rootfs(base, overlay, result / ROOTFS_FILE, workshop, container)
    with progress.step("initial file system"):
        busybox = read_busybox(result / ROOTFS_FILE)
        (result / INITRD_FILE).write_bytes(build_initrd(kernel, recipe.modules, busybox))
    with progress.step("disk"):
        build_disk(result / ROOTFS_FILE, recipe.disk_mib, result / DISK_FILE, workshop)
    with progress.step("manifest"):
        image = _publish(definition, inputs, catalog, result, kernel, wheels)
        progress.note(image.image_id)
    return image


def _adapter_files(
    definition: ImageDefinition, inputs: BuildInputs, layers: LayerStore, workshop: Workshop
) -> tuple[OverlayFile, ...]:
    if definition.service is None:
        return ()
    contents = {file.path: file.content for file in inputs.files}

    def read(path: str) -> bytes:
        return contents[os.path.normpath(f"{_SHIM}/{path}")]

    if definition.container is not None:
        programs = layers.portable_programs(portable.build_files(read), workshop)
        return tuple(OverlayFile(path, content, 0o755) for path, content in programs.items())
    shim = layers.shim(definition.recipe.release, whole_source(read), workshop)
    supervisor = layers.supervisor(definition.recipe.release, whole_source(read, SUPERVISOR), workshop)
    return (
        OverlayFile(Description.shim_path, shim.read_bytes()),
        OverlayFile(path_beside(Description.shim_path), supervisor.read_bytes(), 0o755),
    )


def _java_agent(inputs: BuildInputs, layers: LayerStore, workshop: Workshop) -> tuple[OverlayFile, ...]:
    sources = {Path(file.path).name: file.content for file in inputs.files if file.path.startswith(SOURCES_PREFIX)}
    return (OverlayFile(AGENT_PATH, layers.java_agent(sources, workshop).read_bytes()),) if sources else ()


def _fetch_wheels(definition: ImageDefinition, inputs: BuildInputs, workshop: Workshop) -> Wheels:
    if inputs.requirements is None:
        return NO_WHEELS
    directory = workshop.directory / "wheels"
    directory.mkdir()
    return fetch_wheels(inputs.requirements, definition.recipe.release, directory, workshop.log, workshop.progress)


def _publish(
    definition: ImageDefinition, inputs: BuildInputs, catalog: Catalog, result: Path, kernel: Kernel, wheels: Wheels
) -> Image:
    files = {name: describe_file(result / name) for name in IMAGE_FILES}
    manifest = describe_image(definition, inputs, kernel, wheels.digests, files, result / ROOTFS_FILE)
    encoded = encode_manifest(manifest)
    (result / MANIFEST_FILE).write_bytes(encoded)
    for path in result.iterdir():
        has_secrets = manifest.has_generic_adapter and path.name in (ROOTFS_FILE, DISK_FILE)
        path.chmod(0o400 if has_secrets else 0o444)
    target = catalog.directory / image_directory_name(definition.name, manifest_digest(encoded))
    if existing := _intact_image(catalog, target):
        # A refresh produced an identical image. Keep the existing files, because domains may be running from them.
        os.utime(target)
        return existing
    if target.exists():
        # The existing image is damaged. Domain disks may use it as their base, so restore its files in place.
        for path in result.iterdir():
            path.replace(target / path.name)
    else:
        result.rename(target)
    return open_image(target)


def _intact_image(catalog: Catalog, directory: Path) -> Image | None:
    """Return the image in `directory`, or None if it is missing or damaged.

    A damaged image is not deleted, because domain disks may use it as their base.
    """
    if not directory.is_dir():
        return None
    try:
        image = open_image(directory)
        catalog.verify(image)
    except ImageCorrupt:
        return None
    return image


@contextmanager
def _work_directory(catalog: Path, name: str) -> Iterator[Path]:
    """Provide a private directory on the catalog's file system, after removing those of killed builds of `name`."""
    prefix = f".building-{name}-"
    for found in catalog.glob(f"{prefix}*"):
        # `mkdtemp` adds no hyphen, so a directory with one belongs to a longer name: `shop-db` may be building at the
        # same time as `shop`.
        if "-" not in found.name.removeprefix(prefix):
            _remove_tree(found)
    directory = Path(tempfile.mkdtemp(prefix=prefix, dir=catalog))
    try:
        yield directory
    finally:
        _remove_tree(directory)


def _remove_tree(directory: Path) -> None:
    # A killed program may still be writing for a moment.
    for _ in range(_REMOVAL_TRIES):
        shutil.rmtree(directory, ignore_errors=True)
        if not directory.exists():
            return
    shutil.rmtree(directory)


def _check_space(directory: Path, definition: ImageDefinition) -> None:
    disk_mib, container_mib = definition.recipe.disk_mib, definition.container.size_mib if definition.container else 0
    inodes_mib = disk_mib // 32  # with the other tables of the file system
    needed_mib = 3 * min(disk_mib, _USUAL_CONTENT_MIB_MAX + container_mib) + inodes_mib + FREE_MIB_MIN
    free_mib = shutil.disk_usage(directory).free // 1048576
    if free_mib < needed_mib:
        raise DiskFull(
            f"Building {definition.name} needs about {needed_mib} MiB, but {directory} has only {free_mib} MiB left.",
            "Free some space, or put the catalog on another file system.",
        )


@contextmanager
def _named_step_errors() -> Iterator[None]:
    """Report a failed setup with the adapter's error line and the output before it, instead of mmdebstrap's error."""
    try:
        yield
    except BuildFailed as error:
        at = next((index for index, line in enumerate(error.output) if line.startswith("E: ")), None)
        if at is None:
            raise
        reason = error.output[at].removeprefix("E: ").removesuffix("; see its output above")
        output = "".join(f"\n  {line}" for line in error.output[:at][-_OUTPUT_LINES_SHOWN:])
        raise BuildFailed(reason, f"{error.hint} Before the error:{output}", error.output) from error


@contextmanager
def _named_disk_errors(directory: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        if error.errno in (errno.ENOSPC, errno.EDQUOT):
            raise DiskFull(f"The file system of {directory} is full.", "Free some space and build again.") from error
        raise


# -- the disk --------------------------------------------------------------------------------------------------
# Builds the disk of a virtual machine from a root file system archive, without mounts or loop devices.

_BLOCK_BYTES: Final = 4096
_BLOCKS_PER_MIB: Final = 1024 * 1024 // _BLOCK_BYTES
_INODES_PER_MIB: Final = 64
"""One inode per 16 KiB, the default of mke2fs."""
_JOURNAL_MIB: Final = 8


def build_disk(rootfs: Path, disk_mib: int, target: Path, workshop: Workshop) -> None:
    """Write a qcow2 file `target` with a file system of `disk_mib` that contains `rootfs`. The output is reproducible.

    The file system has a journal. Without one, ext4 passes fdatasync(2) on to the disk only if the file's size or
    blocks have changed, so a database that overwrites a fixed-size log could lose synced data in a power failure.

    Its inodes have 256 bytes. The smaller ones of genext2fs store times in whole seconds, which a file store refuses;
    see `exec_wrapper.stores.files.times`.

    Raises:
        BuildFailed: the archive does not fit.
        DiskFull: no space left on this machine.
    """
    content_bytes, entry_count = _measure(rootfs)
    if content_bytes > (disk_mib - _JOURNAL_MIB) * 1024 * 1024:
        needed_mib = content_bytes // 1048576 + 1 + _JOURNAL_MIB
        raise BuildFailed(
            f"The root file system and its journal need {needed_mib} MiB, but the disk has only {disk_mib} MiB.",
            "Raise disk_mib in the recipe.",
        )
    raw = workshop.directory / "disk.raw"
    inode_count = entry_count + disk_mib * _INODES_PER_MIB
    make = ["genext2fs", "-f", "-B", str(_BLOCK_BYTES), "-b", str(disk_mib * _BLOCKS_PER_MIB), "-N", str(inode_count)]
    environment = workshop.environment()
    run([*make, "-z", "-a", str(rootfs), str(raw)], workshop.progress, workshop.log, environment)
    # The journal records its creation time. tune2fs ignores SOURCE_DATE_EPOCH, but honors this variable.
    dated = {**environment, "E2FSPROGS_FAKE_TIME": str(workshop.source_date_epoch)}
    journal = ["tune2fs", "-O", "has_journal", "-J", f"size={_JOURNAL_MIB}", "-c", "0", "-i", "0", str(raw)]
    run(journal, workshop.progress, workshop.log, dated)
    run(["tune2fs", "-I", "256", str(raw)], workshop.progress, workshop.log, {**dated, "E2FSPROGS_UNDO_DIR": "none"})
    run(["qemu-img", "convert", "-O", "qcow2", str(raw), str(target)], workshop.progress, workshop.log, environment)
    raw.unlink()


def missing_disk_tools() -> dict[str, str]:
    """Return the programs that this module needs but cannot find, each with its Debian package."""
    packages = {"genext2fs": "genext2fs", "tune2fs": "e2fsprogs", "qemu-img": "qemu-utils"}
    return {program: package for program, package in packages.items() if shutil.which(program) is None}


def _measure(rootfs: Path) -> tuple[int, int]:
    sizes = Tree(rootfs).sizes
    return sum(-(-size // _BLOCK_BYTES) for size in sizes) * _BLOCK_BYTES, len(sizes)


# -- the manifest ----------------------------------------------------------------------------------------------
# Creates the manifest of a finished build, partly from files in its root file system.

_DPKG_STATUS: Final = "var/lib/dpkg/status"
_DESCRIPTION: Final = str(DESCRIPTION_PATH).lstrip("/")


def describe_image(
    definition: ImageDefinition,
    inputs: BuildInputs,
    kernel: Kernel,
    wheels: Mapping[str, str],
    files: Mapping[str, ManifestFile],
    rootfs: Path,
) -> Manifest:
    """Return the manifest of a finished build. `wheels` has digests by file name, and `rootfs` is an archive.

    Raises:
        BuildFailed: the recipe's `data_set_file` is missing or malformed.
    """
    recipe = definition.recipe
    wanted = {_DPKG_STATUS} | ({recipe.data_set_file.lstrip("/")} if recipe.data_set_file else set())
    contents = _read_members(rootfs, {*wanted, _DESCRIPTION})
    changed = msgspec.json.decode(contents.get(_DESCRIPTION, b"{}")).get("go_programs") if definition.service else None
    data_set = None
    if recipe.data_set_file is not None:
        data_set = _parse_data_set(recipe.data_set_file, contents.get(recipe.data_set_file.lstrip("/")))
    return Manifest(
        format=MANIFEST_FORMAT,
        name=definition.name,
        summary=recipe.summary,
        fault_injection=definition.fault_injection,
        release=recipe.release,
        kernel_release=kernel.release,
        memory_mib=recipe.memory_mib,
        disk_mib=recipe.disk_mib,
        cmdline=f"{recipe.cmdline} {COMMON_PROCESSOR} {RELEASE_PARAMETER}={release()}".lstrip(),
        entry=recipe.entry.strip(),
        packages=parse_dpkg_status(contents.get(_DPKG_STATUS, b"").decode()),
        kernel_package=f"{recipe.kernel_package} {kernel.package_version}",
        wheels=dict(wheels),
        files=dict(files),
        recipe_digest=hashlib.sha256(canonical_recipe(definition)).hexdigest(),
        input_digest=inputs.digest,
        source_date_epoch=recipe.source_date_epoch,
        data_set=data_set,
        not_reproducible=recipe.not_reproducible,
        project_packages=dict(inputs.project_packages),
        adapter=msgspec.UNSET if definition.service is None else "generic",
        request_timeout_s=msgspec.UNSET if definition.service is None else definition.service.request_timeout_s,
        command_timeout_s=msgspec.UNSET if definition.service is None else definition.service.command_timeout_s,
        url=msgspec.UNSET if definition.service is None else definition.service.url,
        container=definition.container.origin if definition.container else msgspec.UNSET,
        executes_groups=True if definition.service and definition.service.executes_groups else msgspec.UNSET,
        keeps_server=True if definition.service and definition.service.keeps_server else msgspec.UNSET,
        go_programs=msgspec.convert(changed, tuple[ChangedProgram, ...]) if changed else msgspec.UNSET,
    )


def parse_dpkg_status(text: str) -> dict[str, str]:
    """Return the version of every installed package.

    Source: deb822(5), dpkg's status file.
    """
    packages = {}
    for stanza in text.split("\n\n"):
        fields = dict(line.split(": ", 1) for line in stanza.splitlines() if ": " in line and not line.startswith(" "))
        if fields.get("Status", "").endswith(" installed"):
            packages[fields["Package"]] = fields["Version"]
    return packages


def _read_members(archive: Path, wanted: set[str]) -> dict[str, bytes]:
    tree = Tree(archive)
    return {name: tree.read(name, size) for name in wanted if (size := tree.size(name))}


def _parse_data_set(path: str, content: bytes | None) -> dict[str, str | int]:
    hint = "A step of the recipe must write this file, as one JSON object of strings and integers."
    if content is None:
        raise BuildFailed(f"The root file system has no {path}.", hint)
    try:
        return msgspec.json.decode(content, type=dict[str, str | int])
    except msgspec.DecodeError as error:
        raise BuildFailed(f"{path} does not describe a data set: {error}.", hint) from error
