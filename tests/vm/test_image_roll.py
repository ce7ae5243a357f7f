"""A patched image is rolled out to virtual machines under load. A faulty image is halted and rolled back.

Source: SPARE §4.5.4.
"""

import json
import subprocess
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from exec_wrapper.examples.key_value_commands import OK, encode_append, encode_field, encode_get, encode_set
from images.catalog import Catalog, Image
from images.fault_orders import FaultKind, FaultOrder, key_value_read
from replica_manager.client.framed_client import ConnectionLost
from replica_manager.lab.cell import spare_command
from tests.vm.framed_users import User, framed_users
from tests.vm.vm_cell import VmCell, running
from tests.waiting import BOOT_TIMEOUT_S, TIMEOUT_S, until

pytestmark = [pytest.mark.vm, pytest.mark.slow, pytest.mark.timeout(5400)]

PROVING_VOTES = 40
ROLL_S = 3600.0
"""Eight boots of emulated machines, one after the other, and their states."""
USERS_PER_SERVER = 2
VALUE_BYTES_MAX = 1000
PAUSE_S = 0.1
"""Between two requests of a user: emulated machines that boot need the processor."""


@pytest.fixture(scope="module")
def cell(directory: Path, catalog: Catalog, key_value_image: Image) -> Iterator[VmCell]:
    """All domains start with the first version, and each test rolls out another one."""
    sections = f"""
[service]
image = "{key_value_image.image_id}"
listen = "framed"

[recovery]
proving_votes = {PROVING_VOTES}
"""
    cell = VmCell(directory, "t-roll", catalog.directory, sections, head="fault_injection = true\n")
    with running(cell):
        yield cell


class Load:
    """Clients that append and read continuously. Each request must get the correct reply without a retry."""

    def __init__(self, users: list[User]) -> None:
        self.answered = 0
        self.failures: list[str] = []
        self._is_over = threading.Event()
        self._threads = [threading.Thread(target=self._go_on, args=(user,)) for user in users]
        for thread in self._threads:
            thread.start()

    def _go_on(self, user: User) -> None:
        key, value = b"load of " + user.client, b""
        try:
            while not self._is_over.wait(PAUSE_S):
                value = value + b"+" if len(value) < VALUE_BYTES_MAX else b""
                written = user.ask(encode_append(key, b"+") if value else encode_set(key, b""))
                assert written[:1] == OK, f"{user.number} of a client at server {user.server}: {written!r}"
                read = user.ask(encode_get(key))
                assert read == OK + encode_field(value), f"{user.number} of a client at server {user.server}: {read!r}"
                self.answered += 2
        except (AssertionError, TimeoutError, ConnectionLost) as failure:
            self.failures.append(f"{type(failure).__name__}: {failure}")

    def stop(self) -> None:
        """Stop the clients, and check that no request has failed."""
        self._is_over.set()
        for thread in self._threads:
            thread.join(TIMEOUT_S)
        assert self.failures == []
        assert self.answered > 2 * PROVING_VOTES


@contextmanager
def load(cell: VmCell) -> Iterator[Load]:
    """Run clients against both servers."""
    with framed_users(cell) as users:
        made = Load([users.enter(server) for server in cell.servers for _ in range(USERS_PER_SERVER)])
        try:
            yield made
        finally:
            made.stop()


def start_roll(cell: VmCell, image: Image) -> "subprocess.Popen[str]":
    """Begin a roll-out, as an operator does."""
    command = spare_command("image", "roll", "--image", image.image_id, "--timeout", str(ROLL_S), "-o", "json")
    return subprocess.Popen(
        [*command, "-c", str(cell.file)],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )


def end_of(process: "subprocess.Popen[str]") -> tuple[int, dict[str, Any], str]:
    """Wait for the command to exit; return its exit code, its JSON result and its standard error."""
    out, err = process.communicate(timeout=ROLL_S + 60)
    return process.returncode, json.loads(out) if out else {}, err


def images(cell: VmCell) -> set[str]:
    """Return the images of the domains that are not retired."""
    return {row["image"] for row in cell.status(0)["domains"] if row["role"] != "retired"}


def test_an_image_that_deviates_is_halted_and_the_former_one_is_back(
    cell: VmCell, key_value_image: Image, treacherous_image: Image
) -> None:
    """The first domain with the new image lies. No client sees the lie, and no other domain boots that image."""
    with load(cell), framed_users(cell) as users:
        tempter = users.enter(0)  # beforehand: its order has to come within the proving votes
        process = start_roll(cell, treacherous_image)
        liar = until(lambda: _proving(cell), "a domain proves the image", BOOT_TIMEOUT_S)
        assert liar is not None
        order = FaultOrder(1, liar, FaultKind.WRONG_REPLY, first=1, amount=1000)
        tempter.ask(key_value_read(order))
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
    cell: VmCell, key_value_image: Image, next_image: Image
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


def _proving(cell: VmCell) -> str | None:
    """Return the domain that proves a new image, when it is the only one of its server that serves."""
    roll_out = cell.status(0).get("roll_out")
    step = "" if not roll_out else str(roll_out["step"])
    return step.split(": ")[1].split()[0] if step.endswith("is proving the image") else None
