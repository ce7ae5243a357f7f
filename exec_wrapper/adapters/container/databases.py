"""Confines the database servers beside a container, where no domain does: in builds and temporary instances.

The application's SQL functions can run in a store's session, whose user may write files and start programs. So a server
is trusted no more than the container, and the two may work together.

    way out                               what closes it
    a file or a device of the guest       the server's mounts are read-only, apart from its own directories
    a link that the adapter follows       the adapter's mounts of those directories follow no link
    `..` from a directory of the tree     the server has no /proc, and cannot receive a descriptor

A replica does without this, because `live_copies` needs hard links from those directories, which cannot cross a mount.

Source: mount_setattr(2), seccomp(2).
"""

import os
from contextlib import ExitStack

from exec_wrapper.adapters.container import privileges
from exec_wrapper.adapters.container.tree import Account
from exec_wrapper.adapters.http import mounts
from exec_wrapper.protocol.description import Description

_DEVICES = ("/dev/null", "/dev/zero", "/dev/random", "/dev/urandom")


class DatabaseConfinement:
    """The directories that the servers may write to."""

    def __init__(self, description: Description, resources: ExitStack) -> None:
        """Make the adapter's mounts, which last as long as `resources`."""
        own = {one.path for process in description.processes if process.is_database for one in process.directories}
        self._writable = sorted({description.run_directory, *own})
        for path in self._writable:
            os.makedirs(path, exist_ok=True)
            mounts.bind(path, path, mounts.NO_LINKS | os.ST_NOSUID | os.ST_NODEV)
            resources.callback(mounts.unmount, path, even_if_busy=True)

    def enter(self, account: Account) -> None:
        """Become a process of a database. This runs between fork and exec."""
        mounts.enter_private_namespace()
        mounts.mount_empty("/proc")
        mounts.seal(self._writable, _DEVICES)
        privileges.stay_out_of_reach(account)
        privileges.refuse_descriptors()
