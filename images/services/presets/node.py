"""The preset `[node]`."""

from exec_wrapper.adapters.description import Barrier, Process
from images.services.presets.tier import WebTier
from images.services.schema import SERVICE_USER, Node


def node_tier(node: Node) -> WebTier:
    """Return one Node.js process, which the adapter reaches directly."""
    address = f"tcp:127.0.0.1:{node.port}"
    process = Process(
        name="node",
        command=["/usr/bin/node", "--", node.script, *node.arguments],
        user=SERVICE_USER,
        working_directory=node.directory,
        ready_address=address,
        restart_on_rewind=node.restart_on_rewind,
    )
    environment = {"NODE_ENV": "production", "PORT": str(node.port), "NO_UPDATE_NOTIFIER": "1"}
    return WebTier(address, Barrier(address), ("nodejs",), (process,), environment=environment)
