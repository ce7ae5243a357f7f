"""Installs what the tests or the demo need, as far as this machine can use it, and says what it leaves out.

With SPARE_TEST_EVERYTHING=1, leaving anything out is an error. `.ci/setup` runs this program in the checkout before
anything is installed, so it uses only the standard library.
"""

import argparse
import os
import pwd
import shlex
import shutil
import subprocess
import sys
import textwrap
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import cache
from pathlib import Path

import compile_server
import python_packages
import system_packages
from python_packages import PYTHON, VENV, Stamp

from replica_manager.system.abilities import image_obstacle
from tests.node_version import NODE_VERSION, has_node

VIRTUAL_MACHINES = (
    *("qemu-system-x86", "qemu-utils", "libvirt-daemon", "libvirt-daemon-driver-qemu", "adduser"),
    *("mmdebstrap", "debian-archive-keyring", "genext2fs", "e2fsprogs", "mount"),  # image builds
    *("iproute2", "nftables"),  # the networks of a cell on one machine
)
COMPILER = ("gcc", "libc6-dev", "libvirt-dev", "pkg-config")
"""Builds libvirt-python, the servers' request path and the shim."""
CONTAINER_IMAGES = ("skopeo", "umoci", "buildah", "runc", "docker-registry")
PRIVILEGED_TESTS = (*VIRTUAL_MACHINES, "libvirt-daemon-driver-lxc", "systemd-container", *CONTAINER_IMAGES)
TESTS = (
    *COMPILER,
    *("libvirt-clients", "libxml2-utils"),  # check the description of a virtual machine against libvirt's schema
    *("qemu-utils", "genext2fs", "e2fsprogs", "busybox", "kmod", "debian-archive-keyring"),  # parts of images
    *("mariadb-server", "postgresql", "nginx-light", "lighttpd"),  # the case study
    "libnginx-mod-http-js",  # applies .htaccess files for [php]
    *("redis-server", "python3-redis"),  # the store of [redis], and a client of it
    "etcd-server",  # what `spare bench etcd` compares with
    "chromium",
    *("ansible-core", "openssh-client", "haproxy", "keepalived", "lego", "pebble"),  # deployment
    *("dpkg-dev", "patchelf", "lintian", "systemd"),  # build and check the Debian package
    "prometheus",  # promtool
    *("nodejs", "ruby", "litmus", "rclone"),  # runtimes that the shim supports, and clients of the example services
    *("libmojolicious-perl", "starman", "puma", "unicorn"),  # servers that the hooks support
    *("python3-gunicorn", "python3-gevent", "python3-eventlet", "python3-trio"),  # and event loops
    *("python3-rq", "python3-celery", "ruby-sidekiq", "ruby-activejob", "ruby-railties"),  # job queues
    *("curl", "procps", "iproute2"),
    "restic",  # backups to a repository
    *("musl-tools", "bzip2", "xz-utils"),  # build the shim and an interpreter for musl
    "libsodium23",  # compared with OpenSSL, as in the images that have it
    *("swtpm", "tpm2-tools"),  # the TPMs of minbft and reminbft, and an independent check of their quotes
    "spin",  # the model checker
    *("user-mode-linux", "postmark", "git", "make"),  # the NFS client of Linux, and programs to run on its mount
    "rpcbind",  # for the NFS server of Linux, with which the checker compares
    *(() if shutil.which("javac") else ("default-jdk-headless",)),  # runs the test of the JDBC driver
    *("libasm-java", "tomcat10-user", "libjakarta-mail-java", "libjetty9-java"),  # tests of the Java agent
)
UNPACKED = (
    *("crowdsec", "libpostgresql-jdbc-java", "node-pg", "node-split2", "node-xtend"),
    *("python3-django", "python3-asgiref", "python3-sqlparse", "python3-tz", "python3-psycopg2"),
    *("postfix", "busybox-static", "nfs-common"),
)
"""Clients of PostgreSQL, a mail relay, a static program and the tools of NFS. Installing crowdsec would register the
machine with an online service, node-pg conflicts with other builds of Node.js, postfix would replace the machine's mail
server, busybox-static its busybox, and nfs-common would start services."""
FABRIC_CLIENT_LOCK = VENV.parent / "tests/fabric/client/package-lock.json"
CAN_INSTALL = os.geteuid() == 0 and system_packages.has_apt()
_update_once = cache(system_packages.update)


def set_up_demo() -> None:
    """Install what the best form of the demo needs that this machine can run."""
    has_privileges = image_obstacle() is None
    if has_privileges and CAN_INSTALL:
        _install_debian("demo", (*VIRTUAL_MACHINES, *(COMPILER if _libvirt_obstacle() else ())))
        _add_qemu_user()
    if not (python_packages.is_installed("run.txt") or python_packages.is_installed("dev.txt")):
        _say("installing the demo's Python packages into .venv: about 45 packages, 110 MB")
        # The demo imports a small part of these packages, so Python compiles that part on demand.
        python_packages.install("run.txt", "--no-compile")
    python_packages.install_checkout()
    if has_privileges:
        _install_libvirt()


def set_up_tests() -> None:
    """Install what the tests need that this machine can run."""
    if obstacle := image_obstacle():
        _leave_out("virtual machines, containers and their images", f"{obstacle.problem}; {obstacle.remedy}")
    if system_packages.has_apt():
        _install_debian("tests", TESTS if obstacle else (*TESTS, *PRIVILEGED_TESTS))
    else:
        _leave_out("system packages", "this machine has no apt; the tests name the programs that they lack")
    if CAN_INSTALL and not obstacle:
        _add_qemu_user()
    if not python_packages.is_installed("dev.txt"):
        _say("installing the Python packages for development into .venv: about 110 packages, 900 MB")
        python_packages.install("dev.txt")
    python_packages.install_checkout()
    _install_libvirt()
    _unpack_clients()
    _install_fabric_client()
    if not has_node():
        _leave_out("the tests that run Node.js", f"`node` in PATH is not Node.js {NODE_VERSION} or later")


def _install_debian(purpose: str, wanted: Sequence[str]) -> None:
    occupied = system_packages.occupied_directories(system_packages.missing(wanted), Path("/")) if CAN_INSTALL else {}
    for package, directory in occupied.items():
        _leave_out(package, f"it would move or take over the data in {directory}; install it yourself if that is safe")
    wanted = [package for package in wanted if package not in occupied]
    missing = system_packages.missing(wanted)
    if missing and CAN_INSTALL:
        _say(f"looking up the missing Debian packages for the {purpose}")
        _update_once()
        plan = system_packages.plan(missing)
        if plan.packages:
            _say(f"installing these Debian packages and their dependencies: {' '.join(plan.packages)}\n{plan.summary}")
            _say(f"no service will be started or enabled; apt writes to {system_packages.LOG}")
            system_packages.install(plan.packages)
        missing = system_packages.missing(wanted)
    if missing:
        reason = "apt lacks them, or they conflict with installed ones" if CAN_INSTALL else "only root can install them"
        _leave_out(f"the Debian packages {' '.join(missing)}", reason)


def _add_qemu_user() -> None:
    """libvirt does not start without this user. The package that creates it would also add libvirt's services."""
    try:
        pwd.getpwnam("libvirt-qemu")
    except KeyError:
        _say("creating the system user libvirt-qemu")
        system_packages.add_system_user("libvirt-qemu", "/var/lib/libvirt")


def _libvirt_obstacle() -> str:
    """Return why pip could not build libvirt-python; empty if it could."""
    has_headers = shutil.which("pkg-config") and subprocess.run(["pkg-config", "--exists", "libvirt"]).returncode == 0
    return compile_server.missing_tool() or ("" if has_headers else "libvirt's headers or pkg-config are not installed")


def _install_libvirt() -> None:
    if reason := _libvirt_obstacle():
        _leave_out("libvirt-python", reason)
    elif not python_packages.is_installed("libvirt.txt"):
        _say("building libvirt-python")
        python_packages.install("libvirt.txt")


def _unpack_clients() -> None:
    what, stamp = "PostgreSQL clients, Postfix and a static busybox", Stamp("clients", UNPACKED)
    if stamp.is_current():
        return
    if not system_packages.has_apt() or system_packages.missing(["postgresql"]):
        _leave_out(what, "they need the Debian packages of the tests")
        return
    if CAN_INSTALL:
        _update_once()
    libraries = system_packages.libraries_of("postfix")
    _install_debian("tests with Postfix", libraries)
    usable = [package for package in UNPACKED if package != "postfix" or not system_packages.missing(libraries)]
    _say(f"unpacking {what} into .venv/clients")
    try:
        unknown = system_packages.unpack(usable, VENV / "clients")
    except subprocess.CalledProcessError:
        _leave_out(what, "the download has failed; run apt-get update as root")
        return
    if unknown:
        _leave_out(f"the Debian packages {' '.join(unknown)}", "apt lacks them")
    elif "postfix" in usable:
        stamp.write()


def _install_fabric_client() -> None:
    what, stamp = "Fabric's client for Node.js", Stamp("fabric-client", FABRIC_CLIENT_LOCK.read_bytes())
    if not stamp.is_current():
        _say(f"unpacking {what} into .venv/fabric-client")
        if subprocess.run([PYTHON, "-m", "tests.fabric.node_client"], check=False).returncode:
            _leave_out(what, "the download has failed")
        else:
            stamp.write()


def _compile() -> None:
    if reason := compile_server.missing_tool():
        _leave_out("the compiled modules", reason)
    else:
        subprocess.run([PYTHON, compile_server.__file__], check=True)


def _build_images(images: Sequence[str]) -> None:
    if image_obstacle():
        return  # `set_up_tests` has said so
    if not system_packages.has_apt() or system_packages.missing(VIRTUAL_MACHINES):
        _leave_out("the images", "the Debian packages that build and run them are not installed")
        return
    for image in images:
        subprocess.run([VENV / "bin/spare", "image", "build", image], check=True)


def _build_test_hosts() -> None:
    """Build the file systems of the guests in tests/hosts. Their package includes the compiled modules."""
    needed = (*PRIVILEGED_TESTS, *COMPILER, "dpkg-dev", "patchelf")
    if image_obstacle() or not system_packages.has_apt() or system_packages.missing(needed):
        return  # `set_up_tests` has said so
    _say("updating the file systems of the test hosts; the first build takes about two minutes")
    if subprocess.run([PYTHON, "-m", "tests.hosts.layers"], check=False).returncode:
        _leave_out("the test hosts", "their build has failed; the tests that need them will try again")


def _set_up_and_build(images: Sequence[str]) -> None:
    start = time.monotonic()
    packages_s = _seconds(set_up_tests)
    with ThreadPoolExecutor(1) as thread:
        compiling = thread.submit(_seconds, _compile)
        images_s = _seconds(lambda: _build_images(images))
    builds = f"compiling {compiling.result()} s alongside images {images_s} s"
    hosts_s = _seconds(_build_test_hosts)
    parts = f"packages {packages_s} s, then {builds}, then test hosts {hosts_s} s"
    _say(f"set-up took {time.monotonic() - start:.0f} s: {parts}")


def _seconds(step: Callable[[], None]) -> int:
    start = time.monotonic()
    step()
    return round(time.monotonic() - start)


def _leave_out(what: str, reason: str) -> None:
    if os.environ.get("SPARE_TEST_EVERYTHING") == "1":
        sys.exit(f"error: SPARE_TEST_EVERYTHING=1 forbids leaving out {what}: {reason}")
    _say(f"leaving out {what}: {reason}")


def _say(text: str) -> None:
    for paragraph in text.splitlines():
        sys.stderr.writelines(f"[setup] {line}\n" for line in textwrap.wrap(paragraph, 110, break_on_hyphens=False))


def main() -> None:
    """Run from the command line."""
    parser = argparse.ArgumentParser(prog=".ci/setup", description=__doc__)
    choice = parser.add_mutually_exclusive_group()
    choice.add_argument("--demo", action="store_true", help="install only what the demo needs")
    choice.add_argument("--build", nargs="+", metavar="IMAGE", help="also build the server, hosts and these images")
    options = parser.parse_args()
    try:
        if python_packages.remove_other_environment():
            _say("replacing .venv, which was made with another version of Python")
        if options.demo:
            set_up_demo()
        elif options.build:
            _set_up_and_build(options.build)
        else:
            set_up_tests()
    except subprocess.CalledProcessError as error:
        sys.exit(f"error: `{shlex.join(map(str, error.cmd))}` has failed; fix the cause above and run make again")
    except PermissionError as error:
        sys.exit(f"error: {error}; run make as the user who owns the checkout and its .venv")
    except KeyboardInterrupt:
        sys.exit("set-up was interrupted; run make again to continue")


if __name__ == "__main__":
    main()
