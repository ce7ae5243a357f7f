"""The parts of the status that servers and witnesses share: links, free disk space and log latency."""

import os
from collections.abc import Iterator, Mapping
from typing import Any

from agreement.identifiers import MemberId
from replica_manager.config.member_addresses import private_addresses
from replica_manager.config.paths import CellPaths
from replica_manager.config.schema import Config
from replica_manager.server.peers.interface import PeerTransport
from replica_manager.system.histogram import DurationHistogram


def member_report(
    config: Config, own: MemberId, transport: PeerTransport, write_ms: DurationHistogram
) -> dict[str, Any]:
    """Return these keys of the status of member `own`. `write_ms` holds the durations of its log writes."""
    directories = {"state_dir": str(CellPaths.of(config).state("server" if own.is_server else "witness", own.number))}
    for server in config.server:
        if own == MemberId.server(server.id):
            directories |= {f"storage_{index}": path for index, path in enumerate(server.storage)}
    others = sorted(private_addresses(config).keys() - {own})
    return {
        "links": [{"member": str(member), "up": transport.is_up(member)} for member in others],
        "disks": list(_disks(directories)),
        "log_write_latency": write_ms.report(),
    }


def _disks(directories: Mapping[str, str]) -> Iterator[dict[str, Any]]:
    for use, path in directories.items():
        try:
            found = os.statvfs(path)
        except OSError:
            continue  # a storage directory does not exist until its first domain boots
        free_bytes, size_bytes = found.f_bavail * found.f_frsize, found.f_blocks * found.f_frsize
        yield {"use": use, "path": path, "free_bytes": free_bytes, "size_bytes": size_bytes}
