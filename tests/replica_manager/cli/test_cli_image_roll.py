"""`spare image roll`, `spare image add`, and what `spare image history` and `spare status` say of a roll-out."""

import json
import os
from pathlib import Path
from typing import Any

import pytest

from images.programs import add_program
from replica_manager.protocol.control_errors import RequestRefused
from tests.replica_manager.conftest import LoopThread
from tests.replica_manager.fake_cell import FILE, FakeCell

WITH_IMAGE = FILE.replace('command = ["true", "{channel}"]', 'image = "shop"\ncommand = ["{program}/x", "{channel}"]')


def row(**changes: Any) -> dict[str, Any]:
    """A roll-out as the status has it."""
    base = {"number": 4, "began_at": 70, "ended_at": 99, "outcome": "complete", "halted": "", "left_out": {}}
    images = {"images": {"0": "shop-b", "1": "shop-b"}, "former": {"0": "shop-a", "1": "shop-a"}, "proved": [0, 1]}
    return {**base, **images, **changes}


@pytest.fixture
def cell(tmp_path: Path, loop_thread: LoopThread) -> Any:
    """Two servers that take orders, with one image in the catalog."""
    made = FakeCell(tmp_path, loop_thread)
    made.file.write_text(WITH_IMAGE)
    source = tmp_path / "program"
    source.mkdir()
    (source / "x").write_text("1")
    made.image = add_program(tmp_path / "var" / "images", "shop", source).image_id
    for server in made.servers:
        server.more_status = {"roll_outs": [row()]}
        server.answers = {"roll": {"number": 4}, "halt_roll": {"number": 4}}
    yield made
    made.close()


def test_every_server_is_rolled_to_the_newest_image_by_default(cell: FakeCell) -> None:
    result = cell.run("image", "roll")
    image = cell.image
    assert result.exit_code == 0, result.output
    assert "roll-out 4 is complete: server 0 shop-b, server 1 shop-b" in result.stdout
    assert "roll-out 4 has started" in result.stderr
    assert cell.servers[0].orders == [("roll", {"images": {"0": image, "1": image}})]


def test_servers_and_image_can_be_named(cell: FakeCell) -> None:
    image = cell.image
    assert cell.run("image", "roll", "--image", image, "-s", "1", "-o", "json").exit_code == 0
    assert cell.servers[0].orders == [("roll", {"images": {"1": image}})]


def test_one_that_was_halted_has_exit_code_1_and_says_why(cell: FakeCell) -> None:
    for server in cell.servers:
        server.more_status = {"roll_outs": [row(outcome="rolled back", halted="s0.g3 became retired: convicted")]}
    result = cell.run("image", "roll")
    assert result.exit_code == 1
    assert "roll-out 4 is rolled back" in result.stdout
    assert "s0.g3 became retired: convicted" in result.stderr


@pytest.mark.slow
def test_the_progress_is_told_by_who_counts_the_votes(cell: FakeCell) -> None:
    step = {**row(outcome="under way"), "step": "server 1: s1.g3 is proving the image", "votes_wanted": 100}
    cell.servers[0].more_status = {"roll_out": {**step, "votes": None}, "roll_outs": []}
    cell.servers[1].more_status = {"roll_out": {**step, "votes": 17}, "roll_outs": []}
    result = cell.run("image", "roll", "--timeout", "1")
    assert result.exit_code == 5
    assert "server 1: s1.g3 is proving the image, 17 of 100 votes" in result.stderr
    assert "roll-out 4 server 1: s1.g3 is proving the image, 17 of 100 votes" in cell.run("status").stdout


def test_mistakes_are_usage_errors_and_refusals_are_told(cell: FakeCell) -> None:
    for words, said in (
        (("-s", "7"), "no server 7"),
        (("--halt", "-s", "1"), "--halt applies to"),
    ):
        result = cell.run("image", "roll", *words)
        assert (result.exit_code, said in result.stderr) == (2, True), result.stderr
    result = cell.run("image", "roll", "--image", "other")
    assert (result.exit_code, "no program image 'other'" in result.stderr) == (1, True)
    assert [server.orders for server in cell.servers] == [[], []]
    for server in cell.servers:
        server.refusal = RequestRefused("no_effect", "nothing is rolled out: roll-out 3 is under way")
    result = cell.run("image", "roll")
    assert (result.exit_code, "roll-out 3 is under way" in result.stderr) == (1, True)


def test_a_cell_without_images_has_nothing_to_roll(cell: FakeCell) -> None:
    cell.file.write_text(FILE)
    result = cell.run("image", "roll")
    assert (result.exit_code, "have no image" in result.stderr) == (2, True)


def test_a_plan_is_shown_without_being_carried_out(cell: FakeCell) -> None:
    result = cell.run("image", "roll", "--dry-run", "-s", "0")
    assert result.stdout == f"would change server 0 to {cell.image}\n"
    assert cell.servers[0].orders == []


def test_halting_waits_until_the_former_images_are_back(cell: FakeCell) -> None:
    for server in cell.servers:
        server.more_status = {"roll_outs": [row(outcome="rolled back", halted="the operator halted it")]}
    result = cell.run("image", "roll", "--halt")
    assert (result.exit_code, "roll-out 4 is rolled back" in result.stdout) == (1, True)
    assert cell.servers[0].orders == [("halt_roll", {"reason": "the operator halted it"})]


def test_the_history_shows_roll_outs_also_without_approvals(cell: FakeCell) -> None:
    document = json.loads(cell.run("image", "history", "-o", "json").stdout)
    assert document["approvals"] == []
    assert [one["outcome"] for one in document["roll_outs"]] == ["complete"]
    shown = cell.run("image", "history").stdout
    assert "complete" in shown
    assert "shop-b" in shown


def test_adding_a_program_prints_its_name_and_adding_it_twice_the_same(cell: FakeCell, tmp_path: Path) -> None:
    source = tmp_path / "next"
    source.mkdir()
    (source / "x").write_text("2")
    first, second = (cell.run("image", "add", "shop", str(source)) for _ in range(2))
    assert (first.exit_code, second.exit_code) == (0, 0)
    assert first.stdout == second.stdout != f"{cell.image}\n"


def add_versions(cell: FakeCell, count: int) -> list[str]:
    """Add `count` versions of the program, and return all its images, oldest first."""
    source, images = cell.file.parent / "program", [cell.image]
    for number in range(count):
        (source / "x").write_text(f"version {number}")
        images.append(cell.run("image", "add", "shop", str(source)).stdout.strip())
    for age, image in enumerate(images):
        os.utime(cell.file.parent / "var" / "images" / image, (age, age))
    return images


def listed(cell: FakeCell) -> list[str]:
    return [one["image"] for one in json.loads(cell.run("image", "list", "-o", "json").stdout)["images"]]


def test_programs_are_listed_newest_first_and_verified(cell: FakeCell, tmp_path: Path) -> None:
    old, new = add_versions(cell, 1)
    assert listed(cell) == [new, old]
    assert old in cell.run("image", "list").stdout
    (tmp_path / "var" / "images" / old / "x").write_text("changed")
    assert cell.run("image", "verify", "shop").stdout == f"{new}: intact\n"
    result = cell.run("image", "verify")
    assert result.exit_code == 1
    assert f"{old}: DAMAGED" in result.stdout


def test_pruning_keeps_the_newest_programs_and_those_in_use(cell: FakeCell) -> None:
    configured, running, unused, *newest = add_versions(cell, 4)
    cell.file.write_text(WITH_IMAGE.replace('image = "shop"', f'image = "{configured}"'))
    cell.servers[1].more_status = {"images": {"1": running}}
    assert cell.run("image", "prune", "-y").stdout == f"deleted {unused}\n"
    assert set(listed(cell)) == {configured, running, *newest}


def test_no_program_is_pruned_while_a_server_does_not_answer(cell: FakeCell) -> None:
    images = add_versions(cell, 3)
    cell.stop(1)
    result = cell.run("image", "prune", "-y")
    assert result.exit_code != 0
    assert "server 1 does not answer" in result.stderr
    assert set(listed(cell)) == set(images)
