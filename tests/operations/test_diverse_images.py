"""A defect that all domains of one image share reaches no client. Source: docs/internals/rules.md, S11 and S12."""

import shutil
from collections.abc import Callable

import pytest

from exec_wrapper.examples.key_value_commands import encode_get, encode_set
from replica_manager.protocol.image_sets import name_of
from replica_manager.protocol.requests import Outcome
from tests.operations.live_cell import LiveCell
from tests.operations.rolling import CRASH_MS, REST, SERVICE, VERSIONS, StrictClients

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1200)]


def add_image(cell: LiveCell, name: str, version: str, note: str = "") -> str:
    source = cell.directory / name
    source.mkdir(exist_ok=True)
    shutil.copy(VERSIONS / f"{version}.py", source / "main.py")
    (source / "note").write_text(name + note)
    return cell.ok("image", "add", name, str(source)).strip()


def start(make_cell: Callable[..., LiveCell], *layout: tuple[str, str]) -> LiveCell:
    """Start a cell with these images on its servers. The image `flawed` has the defects."""
    cell = make_cell(service_lines=SERVICE, rest=REST, crash_ms=CRASH_MS)
    head, *servers = cell.file.read_text().split("[[server]]\n")
    keys = [f'[[server]]\nimage = "{first}"\nsecond_image = "{second}"\n' for first, second in layout]
    cell.file.write_text(head + "".join(map(str.__add__, keys, servers, strict=False)))
    for name in {name for pair in layout for name in pair}:
        add_image(cell, name, "rarely_wrong" if name == "flawed" else "first")
    cell.ok("cell", "up")
    return cell


def running(cell: LiveCell, server: int) -> list[str]:
    rows = [row for row in cell.ask(0).get("domains", ()) if row["domain"].startswith(f"s{server}.")]
    return sorted(row["image"] for row in rows if row["role"] != "retired")


def wait_for_layout(cell: LiveCell, *layout: tuple[str, str]) -> None:
    def is_there() -> bool:
        return all([*map(name_of, running(cell, server))] == sorted(pair) for server, pair in enumerate(layout))

    cell.wait(f"the images {layout}", lambda: bool(cell.put_and_get()) and cell.serves() and is_there())


@pytest.mark.long
def test_with_two_images_a_defect_gives_an_error_and_an_alarm(make_cell: Callable[..., LiveCell]) -> None:
    layout = ("flawed", "flawed"), ("shop", "shop")
    cell = start(make_cell, *layout)
    cell.ask_for(encode_set(b"rare", b"1"), Outcome.DISPUTED)
    cell.ask_for(encode_get(b"rare"), Outcome.DISPUTED)
    assert cell.put_and_get(b"usual", b"2").endswith(b"2")

    cell.ask_for(encode_set(b"glass", b"fragile"), Outcome.UNDECIDED)
    assert "no domain runs it" in cell.spare("image", "reject", "other", "--yes")[2]
    cell.ok("image", "reject", "flawed", "--yes")
    wait_for_layout(cell, *layout)
    cell.ask_for(encode_get(b"glass"), Outcome.ANSWERED)
    events = cell.ok("events", "--all", "-n", "1000", "-o", "json")
    assert "images_differ" in events
    assert "convicted" not in events


@pytest.mark.long
def test_three_images_mask_a_defect_and_outlast_recoveries_and_roll_outs(make_cell: Callable[..., LiveCell]) -> None:
    layout = ("flawed", "shop"), ("third", "flawed")
    cell = start(make_cell, *layout)
    assert "a defect in flawed: masked" in cell.ok("cell", "check")
    for key, value in ((b"rare", b"1"), (b"glass", b"fragile")):
        assert cell.put_and_get(key, value).endswith(value)
        wait_for_layout(cell, *layout)
        cell.ok("recover")
        wait_for_layout(cell, *layout)

    fixed, shop = add_image(cell, "flawed", "first"), add_image(cell, "shop", "first", "patched")
    assert "both images" in cell.spare("image", "roll", "--image", "shop", "--yes")[2]
    clients = StrictClients(cell)
    try:
        cell.ok("image", "roll", "--yes")
    finally:
        clients.stop()
    cell.ok("cell", "down", "--yes")
    cell.ok("cell", "up")
    wait_for_layout(cell, *layout)
    assert running(cell, 0) == [fixed, shop]
    assert fixed in running(cell, 1)
