"""Builds root file systems and kernels from Debian packages with mmdebstrap.

There are three archives: the unpacked kernel package; the base system with the guest's packages installed; and the base
system with the overlay and the recipe's steps applied. The first two are layers that images share.
"""

import os
import shlex
import shutil
import tempfile
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from exec_wrapper.protocol.description import CONTAINER_ROOT
from exec_wrapper.protocol.image_interface import RESOLVER_PATH
from images.apt_sources import proxy_options, sources_for
from images.child_process import run
from images.overlay import BUILD_SCRIPT, GUEST_ROOT
from images.progress import ProgressLog

LAYER_FORMAT: Final = 2
"""Increment this whenever the same packages produce a different layer, to invalidate cached layers."""
_EXCLUDED_PATHS: Final = (
    "/usr/share/doc/*",
    "/usr/share/info/*",
    "/usr/share/lintian/*",
    "/usr/share/locale/*",
    "/usr/share/man/*",
)
_KEPT_PATHS: Final = ("/usr/share/doc/*/copyright", "/usr/share/man/man[1-8]")
"""Installers test for these directories: Redmine's to find its database, Java's to link its manual pages."""
_PASSED_ON: Final = ("http_proxy", "https_proxy", "no_proxy", "HTTP_PROXY", "HTTPS_PROXY", "NO_PROXY")
_CLEAN_ENVIRONMENT: Final = (
    "env -i PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
    " HOME=/root LC_ALL=C.UTF-8 PYTHONHASHSEED=0 SOURCE_DATE_EPOCH=$SOURCE_DATE_EPOCH"
)
_BASE_HOOK: Final = (
    # Compile the standard library with hash-based bytecode. Ordinary bytecode records the times of its sources, which
    # are clamped to the image's date, so Python would recompile everything at every start.
    'if [ -x "$1/usr/bin/python3" ]; then'
    f' {_CLEAN_ENVIRONMENT} chroot "$1" python3 -m compileall -q -f --invalidation-mode unchecked-hash'
    " /usr/lib/python3* > /dev/null; fi"
)
_COMPILE_SHIM: Final = "gcc -O2 -shared -fPIC -fno-delete-null-pointer-checks -o shim.so shim.c -ldl"
_WITHOUT_HOST: Final = (
    # A container's programs run during the steps. In mmdebstrap's chroot, they would share /dev/shm and the terminals
    # with this machine, and /proc would show them processes whose root is this machine's.
    'mount --rbind "$1" "$1"; cd "$1"; mount -t proc proc proc; mount -t tmpfs -o mode=1777 shm dev/shm;'
    " mount -t devpts -o newinstance devpts dev/pts; pivot_root . mnt; cd /; busybox umount -l /mnt;"
    f" exec {BUILD_SCRIPT}"
)
_STRIP_HOOK: Final = (
    # Remove every trace of the build machine (its id, resolver and mirrors), and all logs and caches.
    'cd "$1" && rm -rf etc/apt etc/resolv.conf etc/passwd- etc/group- etc/shadow- etc/gshadow- etc/.pwd.lock'
    " etc/machine-id etc/dpkg/dpkg.cfg.d/99mmdebstrap"
    " var/lib/apt var/lib/dpkg/*-old var/cache/debconf var/cache/apt var/cache/ldconfig"
    " && find var/log -type f -delete && find var/tmp run tmp -mindepth 1 -delete"
    f" && if [ -e .{RESOLVER_PATH} ]; then mv .{RESOLVER_PATH} etc/resolv.conf; fi"
)


@dataclass(frozen=True, slots=True)
class Workshop:
    """The working directory and the settings of one build."""

    directory: Path
    """A temporary directory that only root can enter, and that is removed when the build ends."""
    log: Path
    source_date_epoch: int
    progress: ProgressLog
    secrets: tuple[str, ...] = field(default=(), repr=False)
    """Replaced by a placeholder wherever a step prints them."""
    memory_mib: int = 0
    """Size of the tmpfs in which mmdebstrap unpacks its trees; with 0 it unpacks them on disk."""

    def environment(self) -> Mapping[str, str]:
        """Return the environment of mmdebstrap."""
        proxies = {name: os.environ[name] for name in _PASSED_ON if name in os.environ}
        return {
            "PATH": "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin",
            "HOME": "/root",
            "LC_ALL": "C.UTF-8",
            "DEBIAN_FRONTEND": "noninteractive",
            "PYTHONHASHSEED": "0",
            "SOURCE_DATE_EPOCH": str(self.source_date_epoch),
            "TMPDIR": str(self.directory),
            **proxies,
        }


def bootstrap_kernel(release: str, package: str, target: Path, workshop: Workshop) -> None:
    """Unpack a kernel package, without installing it, into the archive `target`.

    Raises:
        BuildFailed: mmdebstrap failed.
        DiskFull: no space left.
    """
    _mmdebstrap(["--variant=extract", f"--include={package}"], release, target, workshop)


def bootstrap_base(release: str, packages: tuple[str, ...], target: Path, workshop: Workshop) -> None:
    """Install packages and their dependencies into the archive `target`.

    Raises:
        BuildFailed: mmdebstrap failed.
        DiskFull: no space left.
    """
    options = ["--variant=essential", f"--include={','.join(packages)}"]
    # Without this, dpkg spends most of its time in fsync. The result of a crashed build is discarded anyway.
    options.append("--dpkgopt=force-unsafe-io")
    options += [f"--dpkgopt=path-exclude={pattern}" for pattern in _EXCLUDED_PATHS]
    options += [f"--dpkgopt=path-include={pattern}" for pattern in _KEPT_PATHS]
    _mmdebstrap([*options, f"--customize-hook={_BASE_HOOK}"], release, target, workshop)


def assemble_rootfs(base: Path, overlay: Path, target: Path, workshop: Workshop, container: Path | None = None) -> None:
    """Extract `overlay` on top of `base`, run the recipe's steps there, and pack the result as `target`.

    `container` is an archive to extract at `CONTAINER_ROOT` before the steps.

    Raises:
        BuildFailed: a step failed.
        DiskFull: no space left.
    """
    command = [
        *("mmdebstrap", "--format=tar", "--variant=custom", "--skip=setup,update,cleanup"),
        f"--setup-hook={_unpack(base)}",
        # Extract inside the chroot, so that an absolute symbolic link cannot redirect a path to this machine's files.
        f'--customize-hook=chroot "$1" tar --extract --directory / --numeric-owner < {shlex.quote(str(overlay))}',
        f"--customize-hook={_run_steps(container)}",
        f'--customize-hook=rm -rf "$1{GUEST_ROOT}/build"',
        f"--customize-hook={_STRIP_HOOK}",
        *("", str(target)),
    ]
    _run_mmdebstrap(command, workshop)


def compile_shim(compiler: Path, source: bytes, target: Path, workshop: Workshop) -> None:
    """Compile the shim into `target` with the root file system `compiler`, so that no guest needs a compiler.

    Raises:
        BuildFailed: the compiler failed.
        DiskFull: no space left.
    """
    run_compiler(compiler, {"shim.c": source}, _COMPILE_SHIM, "shim.so", target, workshop)


def run_compiler(
    compiler: Path, files: Mapping[str, bytes], command: str, result: str, target: Path, workshop: Workshop
) -> None:
    """Like `compile_shim`, for any shell command that makes the file `result` from `files`."""
    root = workshop.directory / "compiler"
    root.mkdir()
    for name, content in files.items():
        (root / name).write_bytes(content)
    script = f'{_unpack(compiler)} && {_CLEAN_ENVIRONMENT} chroot "$1" sh -ec {shlex.quote(command)}'
    run(["sh", "-c", script, "sh", str(root)], workshop.progress, workshop.log, workshop.environment())
    (root / result).rename(target)
    shutil.rmtree(root)


def _run_steps(container: Path | None) -> str:
    """Return the hook that runs the recipe's steps."""
    if container is None:
        return f'{_CLEAN_ENVIRONMENT} chroot "$1" {BUILD_SCRIPT}'
    return (
        f'chroot "$1" mkdir -p {CONTAINER_ROOT}'
        f' && chroot "$1" tar --extract --directory {CONTAINER_ROOT} --numeric-owner < {shlex.quote(str(container))}'
        f' && {_CLEAN_ENVIRONMENT} unshare --mount --pid --fork sh -ec {shlex.quote(_WITHOUT_HOST)} sh "$1"'
    )


def _unpack(archive: Path) -> str:
    """Return a hook that unpacks an archive over the root file system.

    mmdebstrap's own `tar-in` transfers 4 KiB pieces and fails intermittently: tar exits at the end-of-archive marker,
    and the helper gets SIGPIPE when it writes the padding after it ("special hook failed with exit code 13").
    """
    return f'tar --extract --directory "$1" --numeric-owner --file {shlex.quote(str(archive))}'


def _mmdebstrap(options: list[str], release: str, target: Path, workshop: Workshop) -> None:
    # The URL of a mirror or a proxy may have a password, and every user can read a command line.
    sources, proxies = workshop.directory / "mirrors.list", workshop.directory / "proxies.conf"
    sources.write_text("".join(f"{source.as_line()}\n" for source in sources_for(release)))
    proxies.write_text("".join(f"{option}\n" for option in proxy_options()))
    command = ["mmdebstrap", "--format=tar", *options, f"--aptopt={proxies}", release, str(target), str(sources)]
    _run_mmdebstrap(command, workshop)


def _run_mmdebstrap(command: list[str], workshop: Workshop) -> None:
    """Run mmdebstrap, on a tmpfs if there is enough memory: it spends most of its time creating and deleting files.

    apt downloads as another user, who must reach the trees. They have apt's URLs, so nobody else may. They are
    therefore mounted outside the workshop's directory, in a namespace that only mmdebstrap's processes share.
    """
    trees = workshop.directory / "trees"
    trees.mkdir(exist_ok=True)
    trees.chmod(0o755)
    in_memory = ("-t", "tmpfs", "-o", f"size={workshop.memory_mib}m,mode=755", "build")
    source = in_memory if workshop.memory_mib else ("--bind", str(trees))
    with tempfile.TemporaryDirectory(prefix="spare-trees-") as place:
        environment = {**workshop.environment(), "TMPDIR": place}
        run(command, workshop.progress, workshop.log, environment, workshop.secrets, (*source, place))
