"""A process with containers of its own, for tests that kill it: one runs, one sleeps.

Usage: containing_process.py DIRECTORY
"""

import asyncio
import sys
from pathlib import Path

from replica_manager.hypervisor.libvirt_hypervisor import LibvirtHypervisor
from replica_manager.hypervisor.libvirt_session import LibvirtOptions
from replica_manager.hypervisor.lxc.container_daemon import ContainerDaemon
from replica_manager.hypervisor.lxc.containers import Containers
from tests.replica_manager.hypervisor.tiny_container import container_spec


async def main(directory: Path) -> None:
    """Start the containers and wait to be killed."""
    daemon = ContainerDaemon(directory / "s0" / "hv", [directory])
    hypervisor = LibvirtHypervisor(LibvirtOptions(uri=daemon.uri), Containers(daemon))
    await hypervisor.open(lambda _: None)
    for generation in (1, 2):
        spec = container_spec(directory, generation)
        await hypervisor.define(spec)
        await hypervisor.start(spec.domain_id)
    await hypervisor.suspend(spec.domain_id)
    print("started", flush=True)
    await asyncio.sleep(3600)


asyncio.run(main(Path(sys.argv[1])))
