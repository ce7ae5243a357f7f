"""The parts of the status that members of all kinds share: links, disks, log latency, alarms and usage."""

import importlib
import os
import resource
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

from agreement.identifiers import MemberId
from replica_manager.config.member_addresses import private_addresses
from replica_manager.config.paths import CellPaths
from replica_manager.config.schema import Config
from replica_manager.records.events.file import alarm_ages_s
from replica_manager.system.histogram import DurationHistogram

IsUp = Callable[[MemberId], bool]


def __getattr__(name: str) -> Any:
    """Provide `BackupMark`, which release 0.2.0 had here. A witness must not load the archive with it."""
    if name != "BackupMark":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return importlib.import_module("replica_manager.server.control.backup_mark").BackupMark


def usage_report() -> dict[str, Any]:
    """Return the CPU time and the memory of this process."""
    usage, pages = resource.getrusage(resource.RUSAGE_SELF), int(Path("/proc/self/statm").read_text().split()[1])
    return {"cpu_seconds": round(usage.ru_utime + usage.ru_stime, 3), "rss_bytes": pages * os.sysconf("SC_PAGE_SIZE")}


def member_report(config: Config, own: MemberId, is_up: IsUp, write_ms: DurationHistogram) -> dict[str, Any]:
    """Return these keys of the status of member `own`. `write_ms` holds the durations of its log writes."""
    paths = CellPaths.of(config)
    directories = {"state_dir": str(paths.state("server" if own.is_server else "witness", own.number))}
    storage = next((one.storage for one in config.server if own == MemberId.server(one.id)), [])
    directories |= {f"storage_{index}": path for index, path in enumerate(storage)}
    others = sorted(private_addresses(config).keys() - {own})
    return {
        "links": [{"member": str(member), "up": is_up(member)} for member in others],
        "disks": list(_disks(directories)),
        "log_write_latency": write_ms.report(),
        # The supervisor of a one-machine cell serves no metrics, so every member reports its alarms.
        "alarm_ages_s": alarm_ages_s((paths.member_event_file(own), paths.supervisor_event_file)),
    }


def _disks(directories: Mapping[str, str]) -> Iterator[dict[str, Any]]:
    for use, path in directories.items():
        try:
            found = os.statvfs(path)
        except OSError:
            continue  # a storage directory does not exist until its first domain boots
        free_bytes, size_bytes = found.f_bavail * found.f_frsize, found.f_blocks * found.f_frsize
        yield {"use": use, "path": path, "free_bytes": free_bytes, "size_bytes": size_bytes}
