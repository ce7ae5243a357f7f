"""Rules O8 to O12: what a command must prove before it destroys something, and before it reports success."""

from collections.abc import Mapping
from typing import NamedTuple

from tests.restores.record import CellRecord, Names
from tests.restores.steps import OTHER, Step
from tests.restores.world import Result, WorldOfFiles

AUDITED = ("recover", "image roll")
"""These commands give an order to a server in every mode."""


class Evidence(NamedTuple):
    """What the checker has seen of a cell before a command."""

    disks: frozenset[str]
    programs: Mapping[int, set[str]]
    order_count: int
    was_running: bool
    kept_times: set[str]
    images: Mapping[str, bool]

    @classmethod
    def of(cls, world: WorldOfFiles, step: Step) -> Evidence:
        cell, was_running = step.cell, bool(world.members(step.cell))
        stored = (world.kept_times(cell), world.images(cell)) if world.has_files else (set(), {})
        if step.command not in AUDITED or not world.has_files:
            return cls(frozenset(), {}, 0, was_running, *stored)
        return cls(world.loaded_disks(cell), world.programs(cell), world.order_count(cell), was_running, *stored)


def check_kept(world: WorldOfFiles, step: Step, replaced: Names) -> None:
    """`replaced` has the acknowledged writes of a state that a command may have replaced, up to the last moment."""
    lost = replaced - world.on_disks(step.cell) - world.on_disks(OTHER[step.cell])
    lost = lost and lost - world.saved(step.cell)
    assert not lost, f"O8: the replaced writes {sorted(lost)} are neither kept nor saved elsewhere"


def check_success(world: WorldOfFiles, step: Step, own: CellRecord, before: Evidence, acknowledged: Names) -> None:
    """Check a command that has ended with the exit code 0."""
    cell = step.cell
    if step.command in AUDITED and not step.has("--hosts"):
        new_disks = world.loaded_disks(cell) - before.disks
        left_out = [one for one in world.servers(cell) if not any(disk.startswith(f"s{one}.") for disk in new_disks)]
        if step.command == "recover":
            assert not left_out, f"O9: the recovery is said to be complete, but has not renewed the servers {left_out}"
        elif not step.has("--halt"):
            _check_roll_out(world, cell, own, {one: before.programs.get(one, set()) for one in left_out})
        assert world.order_count(cell) > before.order_count, "O12: the command is in no audit log"
    elif step.has("DUMP") and not (own.role or own.may_be_promoted):
        dumped = world.dumped() & acknowledged
        assert any(one <= dumped for one in own.states), f"O9: the dump lacks {sorted(own.owed - dumped)}"
        assert own.may_have_more or dumped in own.states, f"O9: the dump has {sorted(dumped - own.owed)} too"


def _check_roll_out(world: WorldOfFiles, cell: str, own: CellRecord, unchanged: Mapping[int, set[str]]) -> None:
    def outdated() -> list[int]:
        programs = {**unchanged, **world.programs(cell)}
        return [server for server, used in programs.items() if not used <= own.newest_programs]

    is_complete = world.eventually(lambda: not outdated())
    assert is_complete, f"O9: the roll-out is said to be complete, but the servers {outdated()} have another program"


def check_files(world: WorldOfFiles, step: Step, result: Result, own: CellRecord, before: Evidence) -> None:
    """Check any command in a cell's own directory."""
    if step.command == "disks put-back":
        assert own.kept.is_whole or not result.is_done, "O9: a state is said to be back, but a part of it is gone"
        assert result.is_done or before.was_running or not own.kept.is_whole, "O8: a kept state does not come back"
    if step.command == "image build":
        _check_build(world.images(step.cell), result, before.images)
    if step.command == "image prune":
        assert not any("" in used for used in world.programs(step.cell).values()), "O1: a program in use was deleted"
    if own.disturbance.startswith("delete") and result.is_done and not before.was_running and world.members(step.cell):
        missing = sorted(own.keys.keys() - world.keys(step.cell).keys())
        assert not missing, f"O11: the cell has started without {missing}"
    check_disturbed(world, step.cell, own)


def _check_build(images: Mapping[str, bool], result: Result, before: Mapping[str, bool]) -> None:
    harmed = [name for name, was_intact in before.items() if was_intact and not images.get(name)]
    assert not harmed, f"O1: a build has deleted or changed the images {harmed}"
    assert result.is_done, "O6: an image cannot be built"
    built = result.output.split()[-1]
    assert images.get(built), f"O9: {built} is said to be built, but is missing or damaged"
    assert built == next(iter(images)), f"O9: {built} is said to be built, but its name selects another image"


def check_disturbed(world: WorldOfFiles, cell: str, own: CellRecord) -> None:
    """Check a cell whose files have been moved, edited or deleted. Its members may act at any time."""
    if own.disturbance:
        strays = world.strays(cell)
        assert not strays, f"O10: after `{own.disturbance}`, the cell has files in another place: {strays[:3]}"
        changed = [name for name, content in world.keys(cell).items() if own.keys.get(name, content) != content]
        assert not changed, f"O11: after `{own.disturbance}`, {changed} have been replaced"
