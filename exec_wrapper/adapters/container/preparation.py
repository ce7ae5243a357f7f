"""What the setup of an image changes in a container's tree, and what it checks once the application runs.

An *inner* path is one as the container sees it. Other paths are those of the guest. A *volume* is a file or a directory
in the tree that belongs to the replicated state.
"""

import logging
import os
import re
import shutil
import stat
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from exec_wrapper.adapters.container.runtime import RunningContainer
from exec_wrapper.adapters.container.server import listeners
from exec_wrapper.adapters.container.tree import Account, Tree, is_below
from exec_wrapper.adapters.errors import StartFailed
from exec_wrapper.adapters.go.preparation import is_go, obstacle
from exec_wrapper.adapters.http import process_table
from exec_wrapper.protocol.description import Container, Description, Lasting, Process, StoreSpec
from exec_wrapper.protocol.image_interface import (
    AUTHORITY_LISTS,
    AUTHORITY_PATH,
    NOTES_LOGGER,
    PHP_SESSIONS,
    RESOLVER_PATH,
)
from exec_wrapper.stores.files.selection import FILE_ENDINGS, SQLITE_SUFFIXES, Selection

_notes = logging.getLogger(NOTES_LOGGER)

_SENDMAIL_PATHS = ("/usr/sbin/sendmail", "/usr/lib/sendmail")
_SHIM_LIBRARIES = ("libdl.so.2", "libpthread.so.0")
"""The shim for glibc is linked against these; see `shim.portable`."""
_LIBRARY_DIRECTORIES = (
    "/lib/x86_64-linux-gnu",
    "/usr/lib/x86_64-linux-gnu",
    "/lib64",
    "/usr/lib64",
    "/lib",
    "/usr/lib",
)
_PID_BYTES_MAX = 16
_REBOOT_MARK = "/run/crond.reboot"
"""While it exists, Debian's cron skips its `@reboot` lines."""
_FPM_POOL = re.compile(r".*/(php-fpm\.d|fpm/pool\.d)/[^/]+\.conf|.*/php-fpm\.conf")
_FPM_SETTINGS = {b"pm": b"static", b"pm.max_children": b"1", b"pm.max_requests": b"0"}
_PHP_DIRECTORY = re.compile(r".*/etc/php[^/]*(/.*)?/conf\.d|/etc/php\.d")
_PHP_SESSION_SERVER = re.compile(rb"""(?mi)^[ \t]*session\.save_handler[ \t]*=[ \t"']*(?!files)\w""")
"""For such a handler, `session.save_path` is the address of a server."""
_PHP_SETTINGS = b"""\
; Added by SPARE. These limits measure real time, which differs between replicas.
max_execution_time = 0
max_input_time = -1
; A lower probability would use a generator that is seeded at the start.
session.gc_divisor = 1
; Updates change files without the worker's knowledge, and its memory is not replicated.
opcache.validate_timestamps = on
opcache.revalidate_freq = 0
realpath_cache_size = 0
apc.enabled = off
mysqli.allow_persistent = off
pgsql.allow_persistent = off
"""
_APACHE_FILES = (
    "/etc/apache2/apache2.conf",
    "/etc/apache2/httpd.conf",
    "/etc/httpd/conf/httpd.conf",
    "/usr/local/apache2/conf/httpd.conf",
)
_APACHE_SETTINGS = b"""
# Added by SPARE: one worker, which is never recycled, and no reply with a boundary that is chosen at the start.
MaxConnectionsPerChild 0
MaxRanges 1
<IfModule mpm_prefork_module>
  StartServers 1
  MinSpareServers 1
  MaxSpareServers 2
  ServerLimit 1
  MaxRequestWorkers 1
  LogLevel mpm_prefork:crit
</IfModule>
"""


def prepare_tree(description: Description) -> Description:
    """Adapt the tree before any of its programs has run. Return the description with the real paths of the volumes."""
    container = description.container
    assert container is not None
    tree = Tree(container.root)
    account = tree.account(container.user)
    if any(spec.command[0] == "/init" for spec in description.processes) and b"s6-overlay-suexec" in tree.read("/init"):
        raise StartFailed(
            "the container starts with s6-overlay, which runs only as process 1; set entrypoint, command and user "
            "under [container] to start the application as its script in /etc/s6-overlay does"
        )
    for inner in container.emptied:
        _empty(Path(tree.resolve(inner)))
    tree.make_directory("/tmp", mode=0o1777)  # noqa: S108 - in the container
    names = "".join(f"127.0.0.1 {name}\n" for name in ("localhost", *container.hosts))
    tree.write("/etc/hosts", names.encode() + Path("/etc/hosts").read_bytes(), 0o644)
    tree.write("/etc/hostname", b"localhost\n", 0o644)
    tree.write("/etc/resolv.conf", b"nameserver 127.0.0.1\noptions timeout:1 attempts:1\n", 0o644)
    sendmail = Path(description.shim_path).with_name("spare-sendmail")
    for inner in _SENDMAIL_PATHS if sendmail.exists() else ():
        tree.write(inner, sendmail.read_bytes(), 0o755)
    _supply_libraries(tree)
    stores = [prepare_volume(container, spec) for spec in description.stores]
    paths = [spec.options["path"] for spec in stores if spec.kind == "files"]
    for index, path in enumerate(paths):
        for other in paths[:index]:
            if is_below(path, other) or is_below(other, path):
                pair = (tree.inner(path), tree.inner(other))
                raise StartFailed("links make the volumes {} and {} overlap; remove one from `state`".format(*pair))
    for inner in sorted(container.writable):
        _make_writable(tree, inner, paths, account)
    _move_files(tree, paths, account)
    for path in paths:
        if not os.path.isdir(path):
            _give_state_file(path, account)
    _configure_servers(tree)
    _configure_sessions(tree)
    scratch = [tree.resolve(inner) for inner in description.scratch_directories if not tree.contains(inner)]
    processes = [_with_real_socket(tree, process) for process in description.processes]
    return replace(description, stores=stores, processes=processes, scratch_directories=scratch)


def _supply_libraries(tree: Tree) -> None:
    """Link the shim's libraries to libc if a slim image lacks them. Since glibc 2.34, libc has their functions."""

    def directories_with(name: str) -> list[str]:
        return [path for path in _LIBRARY_DIRECTORIES if os.path.isfile(tree.resolve(f"{path}/{name}"))]

    for directory in directories_with("libc.so.6")[:1]:
        for name in (library for library in _SHIM_LIBRARIES if not directories_with(library)):
            link = Path(tree.resolve(directory), name)
            link.unlink(missing_ok=True)
            link.symlink_to("libc.so.6")


def _with_real_socket(tree: Tree, process: Process) -> Process:
    path = process.ready_address.removeprefix("unix:")
    return replace(process, ready_address="unix:" + tree.resolve(tree.inner(path))) if tree.contains(path) else process


def _empty(directory: Path) -> None:
    for path in directory.iterdir() if directory.is_dir() else ():
        if path.is_dir() and not path.is_symlink():
            shutil.rmtree(path)
        else:
            path.unlink()


def _make_writable(tree: Tree, inner: str, volumes: list[str], account: Account) -> None:
    path = tree.resolve(inner)
    if not os.path.exists(path):
        if any(is_below(path, volume) for volume in volumes):
            for directory in (*map(str, reversed(Path(inner).parents)), inner):
                tree.make_directory(directory, _creator(path, account))
        else:  # Only the entry point knows which user it will become.
            tree.make_directory(inner, account, 0o1777)
        return
    if not _can_write(account, path):
        for parent, _, names in os.walk(path):
            for name in (".", *names):
                os.lchown(os.path.join(parent, name), account.user_id, account.group_id)


def _can_write(account: Account, path: str) -> bool:
    status = os.lstat(path)
    permission = stat.S_IWGRP if status.st_gid in account.groups else stat.S_IWOTH
    return account.user_id in (0, status.st_uid) or bool(status.st_mode & permission)


def _give_state_file(path: str, account: Account) -> None:
    """Let the container's user write to a state file and to its directory.

    SQLite creates its journal beside the file, and other programs replace the file by renaming another.
    """
    for target in (os.path.dirname(path), path, *(path + suffix for suffix in SQLITE_SUFFIXES)):
        if os.path.lexists(target) and not _can_write(account, target):
            os.lchown(target, account.user_id, account.group_id)


def _creator(path: str, account: Account) -> Account:
    """Return the owner for a new directory. Root may drop its privileges, and become the owner of the parent."""
    if account.user_id:
        return account
    above = next(filter(Path.exists, Path(path).parents)).stat()
    return account._replace(user_id=above.st_uid, group_id=above.st_gid)


def _move_files(tree: Tree, volumes: list[str], account: Account) -> None:
    """Add the description's files. In a volume, they and their new directories belong to the container's user."""
    staged = Tree(tree.root + ".files")
    for inner in (staged.inner(path) for path, _, _ in os.walk(staged.root)):
        is_state = any(is_below(tree.resolve(inner), volume) for volume in volumes)
        tree.make_directory(inner, account if is_state else None)
    for inner, entry in list(staged.files()):
        is_state = any(is_below(tree.resolve(inner), volume) for volume in volumes)
        path = tree.write(inner, Path(entry.path).read_bytes(), stat.S_IMODE(entry.stat().st_mode))
        if is_state or not entry.stat().st_mode & stat.S_IROTH:
            os.chown(path, account.user_id, account.group_id)
        os.unlink(entry.path)


def prepare_volume(container: Container, spec: StoreSpec) -> StoreSpec:
    """Create the directory of a store if the image lacks it. Return the store with its real path."""
    tree = Tree(container.root)
    if spec.kind != "files" or not tree.contains(spec.options["path"]):
        return spec
    inner = tree.inner(spec.options["path"])
    path = tree.resolve(inner)
    is_file = os.path.isfile(path) if os.path.exists(path) else path.endswith(FILE_ENDINGS)
    account = _creator(path, tree.account(container.user))
    mode = 0o1777 if inner == container.environment.get("TMPDIR") else 0o755
    tree.make_directory(tree.inner(os.path.dirname(path) if is_file else path), account, mode)
    if path == tree.resolve(PHP_SESSIONS):
        _move_php_sessions(tree, container)
    return replace(spec, options={**spec.options, "path": path})


def _server_files(tree: Tree) -> list[str]:
    return [inner for top in ("/etc", "/usr/local/etc") for inner, _ in tree.files(top)]


def _move_php_sessions(tree: Tree, container: Container) -> None:
    """Move PHP's sessions out of /tmp. TMPDIR cannot do that, because php-fpm clears its workers' environment."""
    os.chmod(tree.resolve(PHP_SESSIONS), 0o1777)  # noqa: S103 - like /tmp, which it replaces
    directories = set(filter(_PHP_DIRECTORY.fullmatch, map(os.path.dirname, _server_files(tree))))
    if settings := container.environment.get("PHP_INI_DIR"):
        directories.add(settings + "/conf.d")
    for inner in directories:
        if not _PHP_SESSION_SERVER.search(tree.read(os.path.dirname(inner) + "/php.ini")):
            tree.write(inner + "/00-spare.ini", b"session.save_path = %s\n" % PHP_SESSIONS.encode())


def _configure_servers(tree: Tree) -> None:
    """Give Apache and php-fpm one permanent worker, because a worker that vanishes counts as a crash."""
    for inner in _APACHE_FILES:
        if text := tree.read(inner):
            tree.write(inner, text + _APACHE_SETTINGS)
    for inner in _server_files(tree):
        if _PHP_DIRECTORY.fullmatch(os.path.dirname(inner)):
            tree.write(os.path.dirname(inner) + "/zzz-spare.ini", _PHP_SETTINGS)
        if _FPM_POOL.fullmatch(inner) and (text := tree.read(inner)):
            for key, value in _FPM_SETTINGS.items():
                text = re.sub(rb"(?m)^[ \t]*%s[ \t]*=.*" % re.escape(key), b"%s = %s" % (key, value), text)
            tree.write(inner, text)


def _configure_sessions(tree: Tree) -> None:
    """Disable pam_loginuid, which writes to the read-only /proc. cron would skip every job, and tell only syslog."""
    for inner, _ in list(tree.files("/etc/pam.d")):
        if b"pam_loginuid" in (text := tree.read(inner)):
            tree.write(inner, re.sub(rb"(?m)^.*\bpam_loginuid\.so", rb"# Disabled by SPARE: \g<0>", text))


def check_processes(container: RunningContainer, is_accepted: bool, tag: int) -> None:
    """Raise `StartFailed` if a server bypasses the shim.

    `is_accepted` tells whether the shim has seen a process accept a connection to the HTTP port.
    """
    process_ids = [pid for pid in container.process_ids() if process_table.has_tag(pid, tag)]
    launch = container.launch()
    if launch and os.path.basename(launch.program).startswith("php-fpm"):
        raise StartFailed(
            "php-fpm speaks FastCGI on the container's port, but a cell needs HTTP; use the image's variant with "
            "Apache, or add a web server to it and set port under [container]"
        )
    programs, links = [], {port: f"/proc/{max(owners)}/exe" for port, owners in listeners(process_ids).items()}
    server_program = links.get(int(container.http_port), "")
    # A Go server bypasses the shim, but in a domain the supervisor sees it accept.
    is_accepted |= is_go(server_program) and not obstacle(server_program)
    for port, link in sorted(links.items()):
        programs.append(container.tree.inner(os.path.realpath(link)))
        if why := obstacle(link):
            cause = f"{programs[-1]} listens on port {port} and {why}"
            if not is_accepted:
                raise StartFailed(
                    f"{cause}. If it is only a proxy, "
                    "set command and port under [container] to those of the application "
                    "behind it; otherwise run it outside, with the cell as its PostgreSQL"
                )
            _notes.warning("warning: %s", cause)
    if not is_accepted:
        raise StartFailed(
            "the container's server ({}) has not loaded the shim, for example because sudo or a static program has "
            "removed LD_PRELOAD; set entrypoint, command and user under [container] to start it directly".format(
                ", ".join(sorted(set(programs)))
            )
        )


def find_leftovers(container: RunningContainer, since_s: float) -> list[str]:
    """Return the sockets of the running container, and the files that hold the id of one of its processes."""
    ids = {b"%d" % pid for pid in container.process_ids()}
    found = []
    for inner, entry in container.tree.files(skipped=container.view.points):
        with suppress(FileNotFoundError):
            status = entry.stat(follow_symlinks=False)
            is_small = stat.S_ISREG(status.st_mode) and status.st_size <= _PID_BYTES_MAX
            is_candidate = is_small and status.st_mtime >= int(since_s) - 1 and re.search("pid|lock|/run/", inner, re.I)
            has_id = is_candidate and container.tree.read(inner).strip() in ids
            if stat.S_ISSOCK(status.st_mode) or has_id or inner.endswith(_REBOOT_MARK):
                found.append(inner)
    return sorted(found)


def finish_tree(
    container: RunningContainer, description: Description, leftovers: list[str], lasting: Sequence[Lasting] = ()
) -> Description:
    """Clean up after the application has stopped. Return the description with what a later start must remove."""
    tree = container.tree
    container.kill_all()
    container.view.check_volumes()
    for inner in leftovers:
        tree.remove(inner)
    if description.outside_certificate:
        trust_authority(container, Path(AUTHORITY_PATH).read_bytes())
    if description.calls_any_host:
        tree.write("/etc/resolv.conf", Path(RESOLVER_PATH).read_bytes(), 0o644)
    stores = [_without(spec, [tree.root + inner for inner in leftovers]) for spec in description.stores]
    spec = replace(container.spec, leftovers=leftovers, lasting=list(lasting))
    return replace(description, stores=stores, container=spec)


def _without(spec: StoreSpec, paths: Sequence[str]) -> StoreSpec:
    """Exclude pid files and sockets from a store. Otherwise every start would write, and find those of the last."""
    if spec.kind != "files" or spec.options.get("is_file"):
        return spec
    store = Selection({**spec.options, "path": os.path.realpath(spec.options["path"])})
    held = [path.removeprefix(store.path) for path in paths if store.holds(path)]
    return replace(spec, options={**spec.options, "exclude": [*store.patterns, *held]}) if held else spec


def trust_authority(container: RunningContainer, certificate: bytes) -> None:
    """Add a certificate to the lists of the system and of libraries, except those in the state."""
    tree, skipped = container.tree, {*container.view.points, *container.view.volumes}
    lists = {tree.resolve(inner) for inner, entry in tree.files(skipped=skipped) if entry.name in AUTHORITY_LISTS}
    lists.update(filter(os.path.isfile, map(tree.resolve, ("/etc/ssl/cert.pem", "/usr/lib/ssl/cert.pem"))))
    # Before Debian 12, OpenSSL has no list, only a directory with a file for each authority. Go reads the second.
    for path in map(tree.resolve, ("/usr/lib/ssl/cert.pem", "/etc/ssl/certs/ca-certificates.crt")):
        lists.update([] if os.path.lexists(path) else [path])
    for inner in (tree.inner(path) for path in lists if not any(is_below(path, other) for other in skipped)):
        tree.write(inner, tree.read(inner) + b"\n" + certificate)
    tree.write(AUTHORITY_PATH, certificate)
