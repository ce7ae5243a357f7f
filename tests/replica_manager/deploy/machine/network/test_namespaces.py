"""Namespaces with names live beside those of `ip netns`.

In a mount namespace of the test's own, so that nobody's `/run/netns` is touched.
"""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.netns

PREPARED = """
mount --make-rprivate /
mount -t tmpfs none /run
mkdir /run/netns
"""


def run_apart(script: str) -> subprocess.CompletedProcess[str]:
    """Run a shell script with an empty `/run` that is nobody else's; `$PYTHON` runs ours."""
    command = ["unshare", "--mount", "sh", "-euc", PREPARED + script]
    environment = {"PYTHON": sys.executable, "PATH": "/usr/sbin:/usr/bin:/sbin:/bin"}
    return subprocess.run(command, env=environment, capture_output=True, text=True, check=False)


def ours(call: str) -> str:
    """Return a line of shell that calls the room."""
    return f"$PYTHON -c 'from replica_manager.deploy.machine.network import namespaces; {call}'\n"


def test_a_namespace_is_removed_although_ip_netns_has_added_one_since() -> None:
    """The first `ip netns add` on a machine mounts over `/run/netns`, unless that is a mount already."""
    made = ours('namespaces.create("spare-t-ours")') + "ip netns add t-theirs\n"
    done = run_apart(made + ours('namespaces.delete("spare-t-ours")') + "ls /run/netns\nip netns delete t-theirs\n")
    assert (done.returncode, done.stdout) == (0, "t-theirs\n"), done.stderr


def test_existing_namespaces_are_not_hidden_by_the_mount() -> None:
    """An older release may have started a cell before `/run/netns` was a mount."""
    older = "touch /run/netns/spare-t-older\nunshare --net=/run/netns/spare-t-older true\n"
    calls = ours('namespaces.create("spare-t-ours")') + ours('namespaces.delete("spare-t-ours")')
    done = run_apart(older + calls + ours('namespaces.delete("spare-t-older")') + "ls /run/netns\n")
    assert (done.returncode, done.stdout) == (0, ""), done.stderr
