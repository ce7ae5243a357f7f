"""A patched image is rolled out to containers under load. A faulty image is halted and rolled back.

Source: SPARE §4.5.4.
"""

import json
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from exec_wrapper.examples.key_value_commands import OK, encode_append, encode_field, encode_get, encode_set
from images.catalog import Catalog, Image
from images.fault_orders import FaultKind, FaultOrder, key_value_read
from replica_manager.deploy.machine.cell import spare_command
from tests.vm.framed_users import User, framed_users
from tests.vm.probe_cell import repeating
from tests.vm.vm_cell import OperatedCell, key_value_cell
from tests.waiting import BOOT_TIMEOUT_S, until

pytestmark = [pytest.mark.vm, pytest.mark.long]

PROVING_VOTES = 40
USERS_PER_SERVER = 2
PAUSE_S = 0.1


@pytest.fixture(scope="module")
def cell(directory: Path, catalog: Catalog, key_value_image: Image) -> Iterator[OperatedCell]:
    """All domains start with the first version, and each test rolls out another one."""
    cell = key_value_cell(directory, key_value_image, fault_injection=True, recovery={"proving_votes": PROVING_VOTES})
    with cell.running():
        yield cell


@contextmanager
def load(cell: OperatedCell) -> Iterator[None]:
    """Run clients of both servers that append and read. Each request must get the correct reply without a retry."""
    values: dict[bytes, bytes] = {}

    def append_and_read(user: User) -> None:
        key = b"load of " + user.client
        values[key] = values.get(key, b"") + b"+"
        assert user.ask(encode_append(key, b"+"))[:1] == OK
        assert user.ask(encode_get(key)) == OK + encode_field(values[key])

    with framed_users(cell) as users:
        clients = [users.enter(server) for server in cell.servers for _ in range(USERS_PER_SERVER)]
        with repeating(*(partial(append_and_read, client) for client in clients), pause_s=PAUSE_S):
            yield
    assert len(values) == len(clients)


def start_roll(cell: OperatedCell, image: Image) -> subprocess.Popen[str]:
    """Begin a roll-out, as an operator does."""
    command = spare_command("image", "roll", "--image", image.image_id, "--timeout", str(BOOT_TIMEOUT_S), "-o", "json")
    return subprocess.Popen(
        [*command, "-c", str(cell.file)],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )


def end_of(process: subprocess.Popen[str]) -> tuple[int, dict[str, Any], str]:
    """Wait for the command to exit; return its exit code, its JSON result and its standard error."""
    out, err = process.communicate(timeout=BOOT_TIMEOUT_S + 60)
    return process.returncode, json.loads(out) if out else {}, err


def images(cell: OperatedCell) -> set[str]:
    """Return the images of the domains that are not retired."""
    return {row["image"] for row in cell.status(0)["domains"] if row["role"] != "retired"}


def test_an_image_that_deviates_is_halted_and_the_former_one_is_back(
    cell: OperatedCell, key_value_image: Image, treacherous_image: Image
) -> None:
    """The first domain with the new image lies. No client sees the lie, and no other domain boots that image."""
    with framed_users(cell) as users:
        user, process = users.enter(0), start_roll(cell, treacherous_image)

        def write_and_look() -> str | None:
            assert user.ask(encode_set(b"key", b"value")) == OK
            return _proving(cell)

        # The load starts later, or else the domain could have all its proving votes before it gets the order.
        liar = until(write_and_look, "a domain proves the image", BOOT_TIMEOUT_S)
        user.ask(key_value_read(FaultOrder(1, liar, FaultKind.WRONG_REPLY, first=1, amount=1000)))
    with load(cell):
        code, ended, told = end_of(process)
        assert (code, ended.get("outcome")) == (1, "rolled back"), f"{ended}\n{told}"
        assert liar in ended["halted"]
        assert "convicted" in ended["halted"]
        until(cell.is_whole, "the cell is whole", BOOT_TIMEOUT_S)
        passive = next(domain for domain in sorted(cell.domains("passive")) if domain.startswith("s1"))
        cell.spare("retire", passive, "--yes")
        until(lambda: cell.is_whole() and passive in cell.domains("retired"), "the cell is whole again", BOOT_TIMEOUT_S)
    assert images(cell) == {key_value_image.image_id}
    booted = [one["data"]["domain"] for one in cell.events("domain_ready") if "treacherous" in one["data"]["image"]]
    assert booted == [liar]


def test_a_patched_image_replaces_the_running_one_and_its_states_are_converted(
    cell: OperatedCell, key_value_image: Image, next_image: Image
) -> None:
    """Every domain is replaced in turn and no request fails. Afterwards, snapshots have the new format."""
    assert images(cell) == {key_value_image.image_id}
    since_us = max(event["at_us"] for event in cell.events("domain_ready"))
    with load(cell):
        code, ended, told = end_of(start_roll(cell, next_image))
        assert (code, ended.get("outcome")) == (0, "complete"), f"{ended}\n{told}"
        until(cell.is_whole, "the cell is whole", BOOT_TIMEOUT_S)
        assert images(cell) == {next_image.image_id}
        assert cell.status(0)["state_format"] == 2
        cell.spare("recover", "--resilient")
        until(cell.is_whole, "the cell is whole again", BOOT_TIMEOUT_S)
    digests = set(cell.ask_spare("checkpoint")["digests"].values())
    assert len(digests) == 1
    changed, ready = (
        [one["data"] for one in cell.events(kind) if one["at_us"] > since_us]
        for kind in ("role_changed", "domain_ready")
    )
    assert not [one for one in changed if "convicted" in str(one["reason"])]
    assert {one["image"] for one in ready} == {next_image.image_id}


def _proving(cell: OperatedCell) -> str | None:
    """Return the domain that proves a new image, when it is the only one of its server that serves."""
    roll_out = cell.status(0).get("roll_out")
    step = "" if not roll_out else str(roll_out["step"])
    return step.split(": ")[1].split()[0] if step.endswith("is proving the image") else None
