"""Runs this checkout's code on Debian 13, with that release's compiler and database servers.

`python -m tests.hosts.debian13 python -m pytest FILE` runs a command there, in a container without a network. `python`
is this environment's, and `/usr/bin/python3` is Debian's. The checkout is read-only, and nothing else is kept.
"""

import os
import shlex
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.hosts.guest_root import cached_root

RELEASE = "trixie"
CHECKOUT = Path(__file__).parents[2]
PACKAGES = (
    *("libvirt0", "gcc", "libc6-dev", "procps", "iproute2", "e2fsprogs", "mount"),
    *("mariadb-server", "postgresql", "python3-pymysql", "python3-psycopg2"),
)


def run(*command: str) -> int:
    """Run a command in the checkout, and return its exit code."""
    root = cached_root(RELEASE, PACKAGES, "true")
    shared = sorted({str(CHECKOUT), sys.prefix, sys.base_prefix, os.path.realpath(sys.base_prefix)})
    with tempfile.TemporaryDirectory(prefix="spare-debian13-") as scratch:
        script = [
            "ip link set lo up; mkdir upper work root tmp; chmod 1777 tmp",
            f"mount -t overlay overlay -o lowerdir={root},upperdir=upper,workdir=work,volatile root",
            "mount -t proc proc root/proc; mount --rbind /dev root/dev; mount --bind tmp root/tmp",
            *(shlex.join(["mount", "--mkdir", "--bind", "-o", "ro", path, f"root{path}"]) for path in shared),
            # The command is not process 1, which would have to reap orphans.
            f"chroot root {shlex.join(['env', f'--chdir={CHECKOUT}', *command])}; exit",
        ]
        unshare = ("unshare", "--mount", "--net", "--ipc", "--pid", "--kill-child", "bash", "-ec", "\n".join(script))
        environment = {"PATH": f"/usr/sbin:/usr/bin:{sys.prefix}/bin", "LANG": "C.UTF-8"}
        environment |= {"PYTHONPYCACHEPREFIX": "/var/cache/python"}
        environment |= {"PYTEST_ADDOPTS": "-p no:cacheprovider", "HYPOTHESIS_STORAGE_DIRECTORY": "/tmp/hypothesis"}
        return subprocess.run(unshare, cwd=scratch, env=environment, check=False).returncode


if __name__ == "__main__":
    sys.exit(run(*sys.argv[1:]))
