"""What a repository has of one cell: which part of it a restore needs, and which part has expired. No I/O.

Each restic snapshot is a *base*, which is a state file, or a *volume*, which is a run of segments of the archive. Its
tags describe it; see docs/internals/formats/archive.md.

A *timeline* is one history of the cell, named by the Unix time at which it began. 0 means none. The *chain* is a
running digest over a timeline's updates, and a *link* is a sequence number with the chain's value there. A state at
*point* `n` includes all sequence numbers below `n`.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Annotated, Any, Literal, NamedTuple

import msgspec

from replica_manager.config.schema import BackupSection
from replica_manager.protocol.archiving import Digest
from replica_manager.records.archive.chain import Link
from replica_manager.records.archive.segment import ArchiveError
from replica_manager.state.backups.directory import Backup, reasons_to_keep

FORMAT = "1"
_TIMELINE_FORMAT = "%Y%m%dT%H%M%SZ"
_WITH_ARCHIVE = {"last", "daily", "weekly", "timeline"}
"""The reasons for which a base keeps all later updates. The others never expire, so the archive would grow for ever."""
Mask = Annotated[int, msgspec.Meta(ge=0, le=255)]
"""Each byte of a snapshot's files is stored XOR this; see `Repository.store`."""
_CHOOSE = "choose one with --timeline; see `spare backup --list`"


class Base(msgspec.Struct, frozen=True, tag="base", tag_field="kind"):
    """A backup."""

    timeline: int
    number: int
    point: int
    digest: str
    service_time_us: int
    taken_s: int
    size_bytes: int
    load: Literal["verified", "failed", "untried"]
    state_format: int
    snapshot: str = ""
    chain: Digest = ""
    newest: int = 0
    """The newest timeline that had begun when this snapshot was stored."""
    mask: Mask = 0
    unreadable: str = ""
    """The snapshots that could not be read when it was taken, joined by `+`."""
    images: str = ""
    """The images that the cell ran, joined by `/`; empty if that is not known."""

    @property
    def end(self) -> Link:
        """The link of the last sequence number that its state includes."""
        return Link(self.point - 1, self.chain)


class Volume(msgspec.Struct, frozen=True, tag="updates", tag_field="kind"):
    """Segments that cover the sequence numbers above `after` up to `through`."""

    timeline: int
    after: int
    through: int
    last_us: int
    """The highest agreed time in it; 0 if it has no update."""
    snapshot: str = ""
    first_us: int = 0
    """The lowest; 0 if that is not known."""
    chain_after: Digest = ""
    chain: Digest = ""
    newest: int = 0
    """As in `Base`."""
    mask: Mask = 0

    @property
    def start(self) -> Link:
        """The place in the history that it continues."""
        return Link(self.after, self.chain_after)

    @property
    def end(self) -> Link:
        """The place that it leads to."""
        return Link(self.through, self.chain)


class Target(NamedTuple):
    """The first request that a restored state does not include. With neither field, it includes all."""

    sequence: int | None = None
    time_us: int | None = None

    @property
    def text(self) -> str:
        """For messages. A time has its offset, so that the operator sees which zone was assumed."""
        if self.time_us is not None:
            return moment_text(self.time_us)
        return "the end" if self.sequence is None else f"sequence {self.sequence}"


class OutsideArchive(ArchiveError):
    """Raised when a target is before the beginning or after the end of a timeline."""


class Plan(NamedTuple):
    """A base, and the volumes that lead from it to a target."""

    base: Base
    volumes: Sequence[Volume]
    point: int
    """The replay ends before this sequence number, or else at the first update from `time_us` on."""
    time_us: int | None = None


def timeline_name(timeline: int) -> str:
    """Return the name by which operators know a timeline."""
    return f"{datetime.fromtimestamp(timeline, UTC):{_TIMELINE_FORMAT}}" if timeline else "none"


def moment_text(time_us: int) -> str:
    """Return a time in this machine's zone, in a form that `--until` takes."""
    try:
        moment = datetime.fromtimestamp(time_us // 1_000_000).astimezone().replace(microsecond=time_us % 1_000_000)
    except OverflowError, OSError, ValueError:  # the value may come from a faulty server
        return f"an impossible time ({time_us} microseconds)"
    return moment.isoformat(timespec="milliseconds")


def tags_of(cell: str, content: Base | Volume) -> list[str]:
    """Return the tags of a snapshot."""
    fields = {"format": FORMAT, "cell": cell, **msgspec.to_builtins(content)}
    return ["spare", *(f"{key}={value}" for key, value in fields.items() if key != "snapshot" and value != "")]


def read_catalog(snapshots: Iterable[Mapping[str, Any]], cell: str, *, accepts_other: bool = False) -> Catalog:
    """Return the catalog of `cell`; with `accepts_other`, that of the only cell if `cell` has no snapshot.

    Raises:
        ArchiveError: a snapshot of that cell has tags that this release does not understand.
    """
    snapshots = list(snapshots)
    rows = [_fields(snapshot) for snapshot in snapshots if "tags" in snapshot]
    if accepts_other and len(cells := {row.get("cell", "") for row in rows}) == 1:
        (cell,) = cells
    found = []
    for row in (row for row in rows if row.get("cell") == cell):
        name = f"the snapshot {row['snapshot'][:8]}"
        if row.get("format") != FORMAT:
            raise ArchiveError(f"{name} has a format that this release does not read", "upgrade SPARE")
        try:
            found.append(msgspec.convert(row, Base | Volume, strict=False))
        except msgspec.ValidationError as error:
            raise ArchiveError(f"{name} has invalid tags: {error}", "correct them with `restic tag`") from error
    # A masked snapshot takes the place of a damaged one with the same content.
    bases = sorted(
        (item for item in found if isinstance(item, Base)), key=lambda base: (base.number, base.point, base.mask)
    )
    volumes = [item for item in found if isinstance(item, Volume)]
    volumes.sort(key=lambda volume: (volume.after, -volume.through, -volume.mask, volume.chain))
    return Catalog(cell, bases, volumes, [snapshot["id"][:8] for snapshot in snapshots if "tags" not in snapshot])


def _fields(snapshot: Mapping[str, Any]) -> dict[str, Any]:
    fields = dict(tag.partition("=")[::2] for tag in snapshot["tags"]) | {"snapshot": snapshot["id"]}
    if "newest" not in fields and "time" in snapshot:  # release 0.3.0
        fields["newest"] = int(datetime.fromisoformat(snapshot["time"]).timestamp()) - 1
    return fields


@dataclass(frozen=True, slots=True)
class Catalog:
    """The snapshots of one cell."""

    cell: str
    bases: Sequence[Base]
    """Oldest first."""
    volumes: Sequence[Volume]
    """By `after`, and the longest first."""
    unreadable: Sequence[str] = ()
    """The short ids of the snapshots that cannot be read, and so may be of any cell."""

    @property
    def contents(self) -> list[Base | Volume]:
        """The bases and the volumes."""
        return [*self.bases, *self.volumes]

    @property
    def newest(self) -> int:
        """The timeline that has begun last, with or without a base."""
        return max((item.timeline for item in self.contents), default=0)

    def end(self, timeline: int) -> Link | None:
        """Return the last link of a timeline, from its volumes and from those of its bases that have a chain."""
        ends = [volume.end for volume in self.volumes_of(timeline)]
        ends += [base.end for base in self.bases_of(timeline) if base.chain]
        return max(ends, key=lambda end: end.through, default=None)

    @property
    def timelines(self) -> list[int]:
        """The timelines that have a base, ordered by their last bases, oldest first."""
        return list(dict.fromkeys(base.timeline for base in reversed(self.bases)))[::-1]

    def bases_of(self, timeline: int) -> list[Base]:
        """Return the bases of a timeline, by position. Those without a timeline may be of several histories."""
        found = [base for base in self.bases if base.timeline == timeline]
        return sorted(found, key=lambda base: base.point) if timeline else found

    def volumes_of(self, timeline: int) -> list[Volume]:
        """Return the volumes of a timeline, without those that another one contains."""
        found: list[Volume] = []
        for volume in self.volumes:
            if volume.timeline == timeline and (not found or volume.through > found[-1].through):
                found.append(volume)
        return found

    def ranges(self, timeline: int) -> list[tuple[int, int]]:
        """Return the covered ranges `(after, through)`. Between two of them lies a gap."""
        ranges: list[tuple[int, int]] = []
        for volume in self.volumes_of(timeline):
            start = ranges.pop()[0] if ranges and volume.after <= ranges[-1][1] else volume.after
            ranges.append((start, volume.through))
        return ranges

    def reach(self, base: Base) -> int:
        """Return the last sequence number that the archive continues a base to."""
        ranges = self.ranges(base.timeline)
        return next((end for start, end in ranges if start < base.point <= end), base.point - 1)

    def needs_base(self, timeline: int) -> bool:
        """Return whether no base leads to the end of the timeline's archive."""
        start = max((after for after, _ in self.ranges(timeline)), default=0)
        return not any(base.point > start for base in self.bases_of(timeline))

    # -- restoring ---------------------------------------------------------------------------------------------

    def choose_timeline(self, target: Target, name: str = "") -> int:
        """Return the timeline `name`, or else the one that a target can only mean.

        Raises:
            ArchiveError: there is none, or the target is ambiguous.
        """
        timelines = self.timelines
        names, hint = ", ".join(map(timeline_name, timelines)), _CHOOSE
        if not timelines:
            raise ArchiveError(f"the repository has no backup of cell {self.cell}", "check `repository` in [backup]")
        if name:
            if (found := next((timeline for timeline in timelines if timeline_name(timeline) == name), None)) is None:
                raise ArchiveError(f"the repository has no timeline {name}, but only {names}", hint)
            return found
        if target.sequence is not None and len(timelines) > 1:
            raise ArchiveError(f"sequence numbers begin again in each of the timelines {names}", hint)
        return self._current() if target.time_us is None else self._current_at(target.time_us)

    def require_undoubted(self, timeline: int, own: set[int]) -> None:
        """Refuse a timeline that a copy of the cell may have begun. `own` has those that the cell's servers name.

        In the repository, a copy looks like a restore until the real cell uploads again, which a lost one never does.
        """
        if own == {timeline} or not (earlier := [other for other in self.timelines if other < timeline]):
            return
        choices = "; ".join(f"{timeline_name(one)}, {self._end_text(one)}" for one in sorted([*earlier, timeline]))
        message = f"timeline {timeline_name(timeline)} may be that of a copy of the cell. The choices are: {choices}"
        raise ArchiveError(message, _CHOOSE)

    def _end_text(self, timeline: int) -> str:
        times_us = [base.service_time_us or base.taken_s * 1_000_000 for base in self.bases_of(timeline)]
        return f"until {moment_text(max([*times_us, *(volume.last_us for volume in self.volumes_of(timeline))]))}"

    def _current(self) -> int:
        """Return the cell's current timeline. Raises `ArchiveError` if that is ambiguous or has no base.

        If a cell has stored something after a newer timeline began, that timeline has not replaced it, as in a drill.
        """
        last = self.bases[-1]
        if not last.timeline:
            return _only(0, {volume.timeline for volume in self.volumes if volume.last_us > last.service_time_us > 0})
        if (newest := self.newest) not in self.timelines:
            message = f"the newest timeline, {timeline_name(newest)}, has no backup"
            raise ArchiveError(message, f"run `spare backup` if its cell runs; for a former timeline, {_CHOOSE}")
        return _only(newest, {last.timeline, *(item.timeline for item in self.contents if item.newest >= newest)})

    def _current_at(self, time_us: int) -> int:
        """Return the last timeline that had begun by a time. Raises `ArchiveError` if an earlier one lasted longer."""
        times = [(base.timeline, base.service_time_us) for base in self.bases]
        times += [(volume.timeline, volume.last_us) for volume in self.volumes]
        # The name of a timeline still shows when it began after its first backups have expired.
        begun = {
            timeline
            for timeline, at_us in times
            if 0 < at_us < time_us or (timeline and (timeline + 1) * 1_000_000 <= time_us)
        }
        return _only(
            max(begun, default=min(self.timelines)), begun & {timeline for timeline, at_us in times if at_us >= time_us}
        )

    def _is_before(self, base: Base, target: Target) -> bool:
        """Return whether a base has only requests from before the target."""
        if target.time_us is None:
            return target.sequence is None or base.point <= target.sequence
        if base.service_time_us:
            return base.service_time_us < target.time_us
        # The cell has had no request, but may have begun with an imported state.
        times_us = [volume.first_us or volume.last_us for volume in self.volumes_of(base.timeline) if volume.last_us]
        return min([base.taken_s * 1_000_000, *times_us]) <= target.time_us

    def plan(self, timeline: int, target: Target) -> Plan:
        """Return the shortest way to the state just before `target`.

        Raises:
            ArchiveError: the target is before the oldest base, in or behind a gap, or past the archive's end.
        """
        bases = [other for other in self.bases_of(timeline) if other.load != "failed" or other.point == target.sequence]
        earlier = [other for other in bases if self._is_before(other, target)]
        if not earlier:
            oldest = (
                f"the oldest is at {_place(bases[0].point, bases[0].service_time_us)}" if bases else "none has loaded"
            )
            message = f"timeline {timeline_name(timeline)} has no backup from before {target.text}: {oldest}"
            raise OutsideArchive(message, "see `spare backup --list`")
        base = ([other for other in earlier if other.point == target.sequence] or earlier)[-1]
        later = [other for other in bases[bases.index(base) + 1 :] if other.point > base.point]
        end = self.reach(base)
        # Stop at the end of the unbroken archive, at the target, or at the next base, whichever comes first.
        plan = self.between(
            base, min(point for point in (end + 1, target.sequence, *(other.point for other in later)) if point)
        )
        # Whether this timeline has nothing beyond `end`. Otherwise, a target that is not reached is behind a gap.
        is_last = not later and all(through <= end for _, through in self.ranges(timeline))
        if target.time_us is not None:
            is_reached = any(volume.last_us >= target.time_us for volume in plan.volumes)
            is_reached = is_reached or bool(later and plan.point == later[0].point)
        else:
            is_reached = is_last if target.sequence is None else plan.point == target.sequence
        newest = self.bases_of(timeline)[-1]
        if is_reached and target == Target() and newest != base and (newest.point > plan.point or not timeline):
            message = f"the newest backup, {newest.number}, did not load, and the archive does not lead to it"
            raise ArchiveError(message, f"--until {newest.point} tries it; --until {plan.point} gives an older state")
        if is_reached:
            return plan._replace(time_us=target.time_us)
        place = _place(end, max((base.service_time_us, *(volume.last_us for volume in plan.volumes))))
        if is_last and timeline != self.timelines[-1]:
            message = f"timeline {timeline_name(timeline)} ends before {target.text}, at {place}"
            raise OutsideArchive(message, "a later timeline may have no backup from then; see `spare backup --list`")
        if is_last:
            message = f"{target.text} is past the end of the archive, at {place}"
            raise OutsideArchive(message, "to restore all of it, omit --until")
        beyond = f", or --until {later[0].point} for the next backup" if later else ""
        raise ArchiveError(f"the archive has a gap after {place}", f"use --until {end + 1} to stop at the gap{beyond}")

    def plan_from_earlier_base(self, plan: Plan) -> Plan | None:
        """Return a plan with the same end that starts from an earlier base, if the archive connects one."""
        base = plan.base
        usable = [other for other in self.bases_of(base.timeline) if other.load != "failed"]
        earlier = [other for other in usable if other.point <= base.point]
        earlier = [other for other in earlier if other.number < base.number and self.reach(other) >= plan.point - 1]
        return (
            self.between(earlier[-1], plan.point)._replace(time_us=plan.time_us) if base.timeline and earlier else None
        )

    def tail(self, base: Base) -> Plan | None:
        """Return the plan for the updates after `base`, if there are any and they lead to no later base."""
        plan = self.between(base, self.reach(base) + 1)
        is_continued = any(
            (base.point, base.number) < (other.point, other.number) and other.point <= plan.point
            for other in self.bases_of(base.timeline)
        )
        return plan if plan.volumes and not is_continued else None

    def between(self, base: Base, point: int) -> Plan:
        """Return the plan from `base` up to a point that is within its reach."""
        volumes = self.volumes_of(base.timeline)
        volumes = [volume for volume in volumes if volume.through >= base.point and volume.after < point - 1]
        return Plan(base, volumes if point > base.point else [], point)

    # -- retention ---------------------------------------------------------------------------------------------

    def as_backups(self) -> list[Backup]:
        """Return the bases as the rules for a directory need them. Timelines take the place of the rule `reset`."""
        return [
            Backup(
                Path(base.snapshot),
                self.cell,
                base.number,
                datetime.fromtimestamp(base.taken_s, UTC),
                point=0 if base.timeline else base.point,
                is_verified=base.load == "verified",
                load_problem="it did not load" * (base.load == "failed"),
            )
            for base in self.bases
        ]

    def reasons_to_keep(self, rules: BackupSection) -> dict[Base, list[str]]:
        """Return the reasons to keep each base. The last of a former timeline may be the last copy of its data."""
        reasons = dict(zip(self.bases, reasons_to_keep(self.as_backups(), rules).values(), strict=True))
        backups = dict(zip(self.bases, self.as_backups(), strict=True))
        for timeline in self.timelines:
            # A copy of the cell has begun the timelines that this one has outlasted. Its backups take no place here.
            newest = max(item.newest for item in self.contents if item.timeline == timeline)
            own = [base for base in self.bases if base.timeline <= timeline]
            if any(timeline < other <= newest for other in self.timelines):
                for base, why in zip(
                    own, reasons_to_keep([backups[base] for base in own], rules).values(), strict=True
                ):
                    reasons[base] += [reason for reason in why if reason not in reasons[base]]
        for timeline in self.timelines[:-1]:
            for base in [base for base in self.bases_of(timeline) if base.load != "failed"][-1:]:
                reasons[base].append("timeline")
        return reasons

    def expired(self, rules: BackupSection) -> Iterator[Base | Volume]:
        """Yield the bases without a reason, and the volumes that no base needs or that another volume contains."""
        reasons = self.reasons_to_keep(rules)
        yield from (item for item, why in reasons.items() if not why)
        needed = set[Volume]()
        for timeline in {volume.timeline for volume in self.volumes}:
            points = [base.point for base in self.bases_of(timeline) if _WITH_ARCHIVE.intersection(reasons[base])]
            if points or timeline >= max(self.timelines, default=0):  # The first base may be under way.
                volumes = self.volumes_of(timeline)
                # The last one stays in any case, because the archiver continues from it.
                needed.update(volumes[-1:], (volume for volume in volumes if volume.through >= min(points, default=0)))
        yield from (volume for volume in self.volumes if volume not in needed)


def _place(sequence: int, time_us: int) -> str:
    return f"sequence {sequence}" + (f", {moment_text(time_us)}" if time_us else "")


def _only(timeline: int, others: set[int]) -> int:
    """Return `timeline`. Raises `ArchiveError` if `others` has a different one."""
    if others - {timeline}:
        names = " and ".join(map(timeline_name, sorted({timeline, *others})))
        raise ArchiveError(f"the timelines {names} overlap in time, as after a drill", _CHOOSE)
    return timeline
