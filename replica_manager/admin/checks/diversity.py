"""Scores what a cell's replicas share, and so how likely one defect or accident is to affect all of them.

No I/O: the caller supplies the image manifests and the mapping from directories to disks.

Source: SPARE §4.6.2 (heterogeneous replicas).

The score counts what all servers share, including SPARE's own packages, since a flaw that one server lacks cannot
reach `f+1`. It uses no weights, which could not be measured, and no vulnerability feed, which changes daily. A mixed
cell is as slow as its slower image.

The second RUBiS image differs in Debian release, web server, application server and database. It uses lighttpd,
because Apache cannot listen on a Unix socket.

The score is the mean of four. Hosts and racks each score 100 if none holds more than `f` members, and storage if no
disk holds domains of more than `f` servers; otherwise they score 0. Unknown counts as 0, and shared network storage is
not detected.

Software scores `100 * (1 - (same + other / 2) / all)`. `same` and `other` count the packages that every server has in
the same or in different versions, and `all` those of the smallest image. Another version counts half, because versions
often share a defect.
"""

import re
from collections import Counter
from collections.abc import Callable, Collection, Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Final

from replica_manager.config.schema import Config, ServerSection, WitnessSection
from replica_manager.protocol.modes import BASELINES, mode_of

OTHER_VERSION_SHARE: Final = 0.5
"""The weight of a shared package whose versions differ. It is not 0, because defects often span versions."""

_DIGEST: Final = re.compile(r"-[0-9a-f]{12,}$")
_EPOCH: Final = re.compile(r"^[0-9]+:")
_REPACKED: Final = re.compile(r"[+~](dfsg|ds|deb[0-9]+u).*$")
_NUMBERS: Final = re.compile(r"[0-9]+(\.[0-9]+)*")
_TIME_64: Final = "t64"
"""The suffix of Debian 13 libraries that were rebuilt for 64-bit time values."""


class Verdict(StrEnum):
    """How far the replicas share one resource."""

    INDEPENDENT = "independent"
    PARTLY_SHARED = "partly shared"
    SHARED = "shared"
    UNKNOWN = "unknown"


@dataclass(frozen=True, slots=True)
class Software:
    """The software that one server's domains run."""

    image: str
    """The image id, `NAME-DIGEST`."""
    packages: Mapping[str, str]
    """Versions by package name: Debian packages, Python libraries (`python3-NAME`), the kernel and SPARE's own."""


@dataclass(frozen=True, slots=True)
class CommonPackage:
    """A package that every server has."""

    name: str
    """The package's name in the first server's image."""
    versions: tuple[str, ...]
    """Upstream versions, without Debian's additions: one per server, or a single one if all servers have it."""


@dataclass(frozen=True, slots=True)
class Part:
    """One component of the score: software, hosts, racks or storage."""

    name: str
    verdict: Verdict
    score: int
    """From 0 (shared by too many replicas, or unknown) to 100 (independent)."""
    detail: str
    """The reason for the score, for the operator."""


@dataclass(frozen=True, slots=True)
class Defect:
    """What happens if all domains on one image give the same wrong result."""

    image: str
    effect: str
    """`masked`, `detected` or `unprotected`."""
    detail: str


@dataclass(frozen=True, slots=True)
class Diversity:
    """The diversity assessment of a whole cell."""

    score: int
    """The mean of the parts' scores."""
    parts: tuple[Part, ...]
    images: Mapping[int, str | None]
    """Image ids by server; `None` if this machine does not have the image."""
    same: tuple[CommonPackage, ...]
    """Packages that every server has in the same version."""
    other_versions: tuple[CommonPackage, ...]
    """Packages that every server has, in different versions."""
    defects: tuple[Defect, ...] = ()
    """What a defect in each image would do; empty if the cell file names only one image."""


def assess(
    config: Config,
    software: Mapping[int, Software | None],
    disk_of: Callable[[str], Hashable],
    second_software: Mapping[int, Software | None] | None = None,
) -> Diversity:
    """Assess the diversity of a cell.

    Args:
        config: the complete configuration, without errors.
        software: what each server's domains run; `None` where it is unknown on this machine.
        disk_of: returns the disk of this machine that holds a directory.
        second_software: like `software`, for the servers that have a `second_image`.
    """
    everything = [*software.items(), *(second_software or {}).items()]
    same, other_versions = _common_packages([each for _, each in everything if each is not None])
    parts = (
        _judge_software(config, everything, same, other_versions),
        _judge_places(config, "hosts", "host"),
        _judge_places(config, "racks", "rack"),
        _judge_storage(config, disk_of),
    )
    score = round(sum(part.score for part in parts) / len(parts))
    images = {server: each.image if each is not None else None for server, each in software.items()}
    return Diversity(score, parts, images, same, other_versions, judge_defects(config))


def judge_defects(config: Config) -> tuple[Defect, ...]:
    """Return what a defect in each image does to a cell that has no other fault (docs/internals/rules.md, S11)."""
    images = [server.image for server in config.server]
    if config.cell.mode == "spare":
        images += [server.second_image or server.image for server in config.server]
    # Compare images by name, without their digests. Only if all have one name do different builds count separately.
    names = [_DIGEST.sub("", image) for image in images]
    counts = Counter(names if len(set(names)) > 1 else images)
    if len(counts) < 2 or "" in counts:
        return ()
    return tuple(Defect(image, *_judge_defect(config, counts, image)) for image in sorted(counts))


def _judge_defect(config: Config, counts: Counter[str], image: str) -> tuple[str, str]:
    """Return the `effect` and `detail` of a `Defect`. `counts` has the number of domains that run each image."""
    mode, f = config.cell.mode, config.cell.f
    own, others = counts[image], counts.total() - counts[image]
    if mode != "spare":
        if mode in BASELINES and not mode_of(mode, f).is_voting:
            return "unprotected", f'mode = "{mode}" does not vote'
        detail = f"{own} of {counts.total()} servers run it, and {mode} tolerates {f} faulty"
        return "masked" if own <= f else "unprotected", detail
    if others <= f:
        return "unprotected", f"it runs on {own} of {counts.total()} domains, and the rest cannot continue without it"
    if len(counts) == 2:
        return "detected", "the client gets an error and you get an alarm; a third image would mask it"
    return "masked", f"{others} domains on other images outvote it"


# -- software ------------------------------------------------------------------------------------------------------


def _judge_software(
    config: Config,
    software: Sequence[tuple[int, Software | None]],
    same: Sequence[CommonPackage],
    other_versions: Sequence[CommonPackage],
) -> Part:
    name = "software"
    if config.hypervisor.driver == "subprocess":
        return Part(name, Verdict.SHARED, 0, "every server runs the same command on the software of its host")
    known = [each for _, each in software if each is not None]
    missing = dict.fromkeys(f"server {server}" for server, each in software if each is None)
    if missing:
        return Part(name, Verdict.UNKNOWN, 0, f"this machine does not have the image of {', '.join(missing)}")
    if len({each.image for each in known}) == 1:
        return Part(name, Verdict.SHARED, 0, f"every server boots {known[0].image}")
    smallest = min(len(_families(each)) for each in known)
    common = len(same) + OTHER_VERSION_SHARE * len(other_versions)
    detail = (
        f"of {smallest} packages, every server has {len(same)} in the same version and {len(other_versions)} in "
        "different versions"
    )
    score = round(100 * (1 - common / smallest)) if smallest else 0
    return Part(name, Verdict.PARTLY_SHARED if common else Verdict.INDEPENDENT, score, detail)


def _common_packages(
    software: Sequence[Software],
) -> tuple[tuple[CommonPackage, ...], tuple[CommonPackage, ...]]:
    """Return the packages that all servers have: first those in the same version, then those in different ones."""
    if not software:
        return (), ()
    families = [_families(each) for each in software]
    same, other_versions = [], []
    for family in sorted(set(families[0]).intersection(*families[1:])):
        versions = [set(each[family].values()) for each in families]
        name = min(families[0][family])
        shared = set.intersection(*versions)
        if shared:
            same.append(CommonPackage(name, (min(shared),)))
        else:
            other_versions.append(CommonPackage(name, tuple(min(each) for each in versions)))
    return tuple(same), tuple(other_versions)


def _families(software: Software) -> Mapping[str, Mapping[str, str]]:
    """Group packages by `family_of`. Each family maps its package names to their upstream versions."""
    families: dict[str, dict[str, str]] = {}
    for name, version in software.packages.items():
        families.setdefault(family_of(name), {})[name] = upstream_version(version)
    return families


def family_of(package: str) -> str:
    """Return a package name without its version numbers, so that `libicu72` and `libicu76` count as one package."""
    words = _NUMBERS.sub("", package.removesuffix(_TIME_64)).split("-")
    return "-".join(word for word in words if word)


def upstream_version(version: str) -> str:
    """Return the upstream part of a Debian version. Source: deb-version(7)."""
    without_revision = _EPOCH.sub("", version).rpartition("-")
    return _REPACKED.sub("", without_revision[0] or without_revision[2])


# -- places --------------------------------------------------------------------------------------------------------


def _judge_places(config: Config, name: str, key: str) -> Part:
    """Score the members' hosts or racks. A cell tolerates the loss of `f` members, servers and witnesses alike."""
    members: list[tuple[str, ServerSection | WitnessSection]] = [
        *((f"server {server.id}", server) for server in config.server),
        *((f"witness {witness.id}", witness) for witness in config.witness),
    ]
    if config.cell.kind == "one-machine":
        return Part(name, Verdict.SHARED, 0, "every member is on this machine")
    places = Counter(value for _, member in members if (value := getattr(member, key)))
    unlocated = [label for label, member in members if not getattr(member, key)]
    return _judge_counts(name, places.values(), unlocated, f"`{key}`", config.cell.f)


def _judge_storage(config: Config, disk_of: Callable[[str], Hashable]) -> Part:
    """Score the disks that hold the domains. In a multi-host cell the disks are unknown, so hosts are compared."""
    name = "storage"
    if config.cell.kind == "one-machine":
        disks = Counter(disk for server in config.server for disk in {disk_of(each) for each in server.storage})
        return _judge_counts(name, disks.values(), (), "disk", config.cell.f)
    hosts = Counter(server.host for server in config.server if server.host)
    unlocated = [f"server {server.id}" for server in config.server if not server.host]
    part = _judge_counts(name, hosts.values(), unlocated, "`host`", config.cell.f)
    if part.verdict is not Verdict.INDEPENDENT:
        return part
    return Part(name, part.verdict, part.score, "each host has its own disks, unless they are network storage")


def _judge_counts(name: str, counts: Collection[int], unlocated: Iterable[str], key: str, faults: int) -> Part:
    """Score the member counts per location. A location with more than `faults` members is a single point of failure."""
    most = max(counts, default=0)
    if most > faults:
        return Part(
            name, Verdict.SHARED, 0, f"{most} members share one {key}, but the cell tolerates the loss of {faults}"
        )
    if unknown := ", ".join(unlocated):
        return Part(name, Verdict.UNKNOWN, 0, f"{unknown}: no {key} in the configuration")
    return Part(name, Verdict.INDEPENDENT, 100, f"{len(counts)} locations, none with more than {faults} of the members")
