"""Builds a guest's initial file system, which loads the device drivers, mounts the disk and switches to it.

It is built from the image's own packages, so it contains nothing from the build machine.
"""

import gzip
import lzma
import posixpath
import re
import stat
import tarfile
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from images.containers.tree import Tree
from images.errors import BuildFailed

INIT_SCRIPT: Final = Path(__file__).parent / "guest" / "initrd-init"
_DIRECTORIES: Final = ("bin", "dev", "modules", "proc", "root", "sys")
_BUSYBOX_PATHS: Final = ("usr/bin/busybox", "bin/busybox")
_MODULE: Final = re.compile(r"^(?:usr/)?lib/modules/([^/]+)/(?:.*/)?([^/]+)\.ko(\.xz)?$")
_BUILTIN: Final = re.compile(r"^(?:usr/)?lib/modules/[^/]+/modules\.builtin$")
_CHANGELOG: Final = re.compile(rb"\S+ \(([^)]+)\)")
_DEPENDS: Final = re.compile(rb"\0depends=([^\0]*)\0")


@dataclass(frozen=True, slots=True)
class Kernel:
    """A kernel and its modules, as extracted from a Debian package."""

    release: str
    """As `uname -r` prints it."""
    package_version: str
    """The version of the Debian package, from its changelog."""
    image: bytes
    modules: Mapping[str, bytes]
    """Uncompressed loadable modules by name, with dashes replaced by underscores."""
    builtin: frozenset[str]
    """Names of modules that are part of `image`."""


def read_kernel(archive: Path, wanted: Iterable[str]) -> Kernel:
    """Read a kernel, the modules `wanted` and their dependencies from the tar file of an unpacked kernel package.

    Raises:
        BuildFailed: the archive contains no kernel, or lacks a module.
    """
    with tarfile.open(archive) as tar:
        members = {posixpath.normpath(member.name): member for member in tar}
        image_name = next((name for name in members if name.startswith("boot/vmlinuz-")), None)
        if image_name is None:
            raise BuildFailed("The kernel package contains no /boot/vmlinuz.", "Check kernel_package in the recipe.")
        release = image_name.removeprefix("boot/vmlinuz-")
        modules, builtin = _read_modules(tar, members, wanted)
        version = _package_version(tar, members, release)
        return Kernel(release, version, _content(tar, members[image_name]), modules, builtin)


def module_dependencies(module: bytes) -> tuple[str, ...]:
    """Return the names of the modules that must be loaded before `module`, from its `.modinfo` section."""
    match = _DEPENDS.search(module)
    return tuple(_module_name(name) for name in match[1].decode().split(",") if name) if match else ()


def load_order(kernel: Kernel, wanted: Iterable[str]) -> tuple[str, ...]:
    """Return the modules to load, each after its dependencies. Built-in modules are omitted."""
    order: list[str] = []

    def visit(name: str) -> None:
        if name in order or name in kernel.builtin:
            return
        for dependency in module_dependencies(kernel.modules[name]):
            visit(dependency)
        order.append(name)

    for name in wanted:
        visit(_module_name(name))
    return tuple(order)


def build_initrd(kernel: Kernel, wanted: Iterable[str], busybox: bytes) -> bytes:
    """Return the initrd archive. Equal arguments produce equal bytes.

    Args:
        wanted: names of modules, in the order in which to load them.
        busybox: a statically linked busybox.
    """
    order = load_order(kernel, wanted)
    entries: list[CpioEntry] = [directory_entry(name) for name in _DIRECTORIES]
    entries.append(character_device_entry("dev/console", 5, 1))
    entries.append(file_entry("bin/busybox", busybox, 0o755))
    entries.append(file_entry("init", INIT_SCRIPT.read_bytes(), 0o755))
    entries.append(file_entry("modules/order", "".join(f"{name}\n" for name in order).encode()))
    entries += [file_entry(f"modules/{name}.ko", kernel.modules[name]) for name in order]
    return encode_cpio(entries)


def read_busybox(rootfs: Path) -> bytes:
    """Return the static busybox of a root file system archive.

    Raises:
        BuildFailed: there is none.
    """
    files = Tree(rootfs)
    for path in _BUSYBOX_PATHS:
        if size := files.size(path):
            return files.read(path, size)
    raise BuildFailed("The root file system has no busybox.", "Add busybox-static to the packages of the recipe.")


def _read_modules(
    tar: tarfile.TarFile, members: Mapping[str, tarfile.TarInfo], wanted: Iterable[str]
) -> tuple[dict[str, bytes], frozenset[str]]:
    paths = {_module_name(match[2]): name for name in members if (match := _MODULE.match(name))}
    builtin_lists = [_content(tar, members[name]).decode() for name in members if _BUILTIN.match(name)]
    builtin = frozenset(_module_name(Path(line).stem) for text in builtin_lists for line in text.split())
    modules: dict[str, bytes] = {}
    pending = [_module_name(name) for name in wanted]
    while pending:
        name = pending.pop()
        if name in modules or name in builtin:
            continue
        if name not in paths:
            raise BuildFailed(f"The kernel has no module {name!r}.", "Check modules in the recipe.")
        content = _content(tar, members[paths[name]])
        modules[name] = lzma.decompress(content) if paths[name].endswith(".xz") else content
        pending += module_dependencies(modules[name])
    return modules, builtin


def _package_version(tar: tarfile.TarFile, members: Mapping[str, tarfile.TarInfo], release: str) -> str:
    directory = f"usr/share/doc/linux-image-{release}/"
    for name in (f"{directory}changelog.Debian.gz", f"{directory}changelog.gz"):
        if name in members and (match := _CHANGELOG.match(gzip.decompress(_content(tar, members[name])))):
            return match[1].decode()
    return "unknown"


def _content(tar: tarfile.TarFile, member: tarfile.TarInfo) -> bytes:
    file = tar.extractfile(member)
    assert file is not None, member.name
    return file.read()


def _module_name(name: str) -> str:
    # The kernel treats dashes and underscores as equivalent, and file names use both.
    return name.replace("-", "_")


# -- cpio archives ---------------------------------------------------------------------------------------------
# Writes deterministic cpio archives in the `newc` format, which the kernel unpacks as its initial file system.
#
# Inode numbers are sequential, the owner is root and all times are zero, so equal entries produce equal bytes.
#
# Source: Linux, Documentation/driver-api/early-userspace/buffer-format.rst.

_MAGIC: Final = b"070701"
_TRAILER: Final = "TRAILER!!!"
_ALIGNMENT: Final = 4
FILE_BYTES_MAX: Final = 0xFFFF_FFFF
"""The format stores a length as eight hexadecimal digits."""


@dataclass(frozen=True, slots=True)
class CpioEntry:
    """A directory, file, symbolic link or device."""

    name: str
    """Relative path. Each of its parent directories must have an earlier entry."""
    mode: int
    """Type and permission bits, as in `st_mode`."""
    content: bytes = b""
    """The content of a file, or the target of a symbolic link."""
    device: tuple[int, int] = (0, 0)
    """Major and minor number of a device."""


def directory_entry(name: str, permissions: int = 0o755) -> CpioEntry:
    """Return the entry of a directory."""
    return CpioEntry(name, stat.S_IFDIR | permissions)


def file_entry(name: str, content: bytes, permissions: int = 0o644) -> CpioEntry:
    """Return the entry of a regular file."""
    return CpioEntry(name, stat.S_IFREG | permissions, content)


def character_device_entry(name: str, major: int, minor: int, permissions: int = 0o600) -> CpioEntry:
    """Return the entry of a character device."""
    return CpioEntry(name, stat.S_IFCHR | permissions, device=(major, minor))


def encode_cpio(entries: Iterable[CpioEntry]) -> bytes:
    """Return an archive of `entries`, in the given order.

    Raises:
        ValueError: a name is absolute, repeated or reserved, or a file is too large for the format.
    """
    archive = bytearray()
    names = set()
    for inode, entry in enumerate(entries, start=1):
        if entry.name.startswith("/") or entry.name in names or entry.name == _TRAILER:
            raise ValueError(f"the path {entry.name!r} is absolute, repeated or reserved")
        names.add(entry.name)
        archive += _encode_entry(inode, entry)
    archive += _encode_entry(0, CpioEntry(_TRAILER, 0))
    return bytes(archive)


def _encode_entry(inode: int, entry: CpioEntry) -> bytes:
    if len(entry.content) > FILE_BYTES_MAX:
        raise ValueError(f"{entry.name!r} has more than {FILE_BYTES_MAX} bytes")
    name = entry.name.encode() + b"\0"
    link_count = 2 if stat.S_ISDIR(entry.mode) else 1
    user, group, time, major, minor, checksum = 0, 0, 0, 0, 0, 0
    numbers = (inode, entry.mode, user, group, link_count, time, len(entry.content), major, minor)
    header = _MAGIC + b"".join(b"%08X" % number for number in (*numbers, *entry.device, len(name), checksum))
    return _padded(header + name) + _padded(entry.content)


def _padded(data: bytes) -> bytes:
    return data + b"\0" * (-len(data) % _ALIGNMENT)
