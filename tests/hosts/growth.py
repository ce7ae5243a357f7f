"""Samples what a host's processes and directories use, and finds growth in the samples.

Run as a program on a host, this prints one sample as JSON, so it imports only the standard library.
docs/internals/design/growth.md states the bounds.
"""

import contextlib
import itertools
import json
import os
import re
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from fnmatch import fnmatchcase
from pathlib import Path

Sample = Mapping[str, int]
"""Values by `MEASURE SUBJECT`. A subject is a directory, or a unit and the name of its processes."""

MIB = 1 << 20
NOISE = {"memory": 8 * MIB, "descriptors": 4, "threads": 4, "bytes": MIB, "files": 8}
"""By measure: how far the lowest value may rise between the second and the last third of a run."""
MANAGER_GROWTH_MAX = 2 * MIB
"""For the memory of a manager, in each hour after the first."""
HOUR_S, FLOOR_S = 3600, 600
LIMITS = {
    # What may fill up during a run, in MiB, with the settings of the soak test.
    "*/log/*events-*": 40,
    "*/log/*.console": 144,
    "*/agreement.db": 32,
    "/var/log/journal": 4096,
    "*/s?/archive": 8,
    "/var/tmp/*/volume": 64,
    "/srv/shop": 64,
    "/var/cache/spare-archive": 64,
}
AUDIT_LOG, AUDIT_BYTES_PER_OPERATION = "*/log/*audit-*", 16 * 1024
_ROOTS = ("/etc", "/root", "/run", "/srv", "/tmp", "/var", "/dev/shm")
_GROUPS = re.compile(
    # A file counts for the first of these that it matches, or else for its directory, down to three levels.
    r"/var/lib/spare/[^/]+/(log/[a-z-]*(events|audit)-|[sw]\d+/(agreement\.db|[^/]+(?=/))|[^/]+(?=/))"
    r"|/var/lib/private/[^/]+|/srv/[^/]+|/tmp(?=/)|/var/tmp(?=/)|/run/[^/]+(?=/)"
)


def subject_of(path: str) -> str:
    """Return the name under which a file is counted. Names that change during a run are not part of it."""
    if path.endswith(".console"):
        return f"{os.path.dirname(path)}/*.console"
    if fnmatchcase(path, "/var/tmp/*spare-backup-*/volume/*"):  # also below a unit's private /var/tmp
        return "/var/tmp/*/volume"
    found = _GROUPS.match(path)
    return found[0] if found else "/".join(os.path.dirname(path).split("/")[:4])


def sample_files(roots: Sequence[str] = _ROOTS) -> Counter[str]:
    found: Counter[str] = Counter()
    for directory, directories, files in (entry for root in roots for entry in os.walk(root)):
        for path in (os.path.join(directory, name) for name in (*directories, *files)):
            with contextlib.suppress(FileNotFoundError):
                subject = subject_of(path)
                found.update({f"bytes {subject}": 512 * os.lstat(path).st_blocks, f"files {subject}": 1})
    return found


def sample_process(pid: int, subject: str) -> Counter[str]:
    """Memory is what the kernel cannot drop. Bytes are those of deleted files that the process keeps open."""
    status = dict(line.partition(":")[::2] for line in Path(f"/proc/{pid}/status").read_text().splitlines())
    kib = sum(int(status.get(key, "0").split()[0]) for key in ("RssAnon", "RssShmem", "VmSwap"))
    descriptors, deleted = list(Path(f"/proc/{pid}/fd").iterdir()), 0
    for one in descriptors:
        with contextlib.suppress(OSError):
            deleted += 0 if (file := one.stat()).st_nlink else 512 * file.st_blocks
    values = {"memory": 1024 * kib, "descriptors": len(descriptors), "threads": int(status["Threads"])}
    return Counter({f"{measure} {subject}": value for measure, value in (values | {"bytes": deleted}).items()})


def sample_processes() -> Counter[str]:
    """Add up the processes of one name in one unit, so that those that are left behind show as growth."""
    found: Counter[str] = Counter()
    for pid in filter(str.isdigit, os.listdir("/proc")):
        with contextlib.suppress(OSError):  # it has exited
            units = re.findall(r"[^/\n]+\.service", Path(f"/proc/{pid}/cgroup").read_text()) or ["system"]
            command, name = Path(f"/proc/{pid}/cmdline").read_bytes(), Path(f"/proc/{pid}/comm").read_text().strip()
            name = "domains" if b"exec_wrapper" in command else "manager" if b"\0server\0run\0" in command else name
            if int(pid) != os.getpid():
                found.update(sample_process(int(pid), f"{units[-1]}:{name}"))
    return found


def floors(samples: Sequence[Sample], key: str) -> tuple[int, int]:
    """Return the lowest values in the second and in the last third. The first third is for caches to fill.

    Whatever is given back in between, such as a snapshot or a third domain, does not count.
    """
    third = len(samples) // 3
    assert third >= 2, "too few samples"
    values = [sample.get(key, 0) for sample in samples]
    return min(values[-2 * third : -third]), min(values[-third:])


def floor_table(samples: Mapping[str, Sequence[Sample]], rows_max: int = 12) -> Iterator[str]:
    """Yield lines with the largest series of memory and bytes on all hosts: the lowest MiB in each sixth of a run."""
    for measure in ("memory", "bytes"):
        rows = []
        for host, own in samples.items():
            sixths = [part for n in range(6) if (part := own[len(own) * n // 6 : len(own) * (n + 1) // 6])]
            for key in {key for sample in own for key in sample if key.startswith(measure)}:
                lowest = [min(sample.get(key, 0) for sample in part) for part in sixths]
                if measure == "memory" or len(set(lowest)) > 1:  # most directories never change
                    rows.append((lowest, f"{host}: {key}"))
        for lowest, name in sorted(rows, key=lambda row: row[0][-1], reverse=True)[:rows_max]:
            yield "".join(f"{value / MIB:8.1f}" for value in lowest) + f"  {name}"


def manager_growth(samples: Sequence[Sample], times_s: Sequence[float], hours: int) -> dict[str, list[int]]:
    """Return how much each manager's memory has grown in each hour. `times_s` has the time of each sample, from 0.

    The value at the end of an hour is the lowest one of its last `FLOOR_S`. The first hour starts at the first sample.
    """
    found = {}
    for key in sorted(key for key in samples[0] if fnmatchcase(key, "memory *:manager")):
        values = [samples[0][key]]
        for end_s in range(HOUR_S, hours * HOUR_S + 1, HOUR_S):
            timed = zip(samples, times_s, strict=True)
            values.append(min(sample[key] for sample, at_s in timed if end_s - FLOOR_S <= at_s <= end_s))
        found[key] = [after - before for before, after in itertools.pairwise(values)]
    return found


def find_manager_growth(by_manager: Mapping[str, Sequence[int]]) -> Iterator[str]:
    """Describe each hour after the first in which a result of `manager_growth` exceeds its bound."""
    for key, rises in by_manager.items():
        for hour, rise in enumerate(rises[1:], start=2):
            if rise > MANAGER_GROWTH_MAX:
                yield f"{key} has grown by {rise} in hour {hour}, above its limit of {MANAGER_GROWTH_MAX}"


def find_growth(samples: Sequence[Sample], operations: int) -> Iterator[str]:
    """Describe each series that exceeds its bound. `operations` counts the recoveries, backups and renewals."""
    for key in sorted({key for sample in samples for key in sample}):
        measure, _, subject = key.partition(" ")
        limits = [mib * MIB for pattern, mib in LIMITS.items() if fnmatchcase(subject, pattern)]
        limits += [(operations + 8) * AUDIT_BYTES_PER_OPERATION] * fnmatchcase(subject, AUDIT_LOG)
        if limits:  # a file takes at least a block, so this also bounds their number
            if measure == "bytes" and (peak := max(sample.get(key, 0) for sample in samples)) > limits[0]:
                yield f"{key} has reached {peak}, above its limit of {limits[0]}"
            continue
        before, after = floors(samples, key)
        if after - before > NOISE[measure]:
            yield f"{key} has grown from {before} to {after}"


if __name__ == "__main__":
    print(json.dumps({**sample_processes(), **sample_files()}))
