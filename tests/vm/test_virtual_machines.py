"""A cell of real virtual machines outvotes a domain that lies, and renews its machines while a client writes."""

from collections.abc import Iterator
from concurrent.futures import Future
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from exec_wrapper.examples.key_value import PUT
from exec_wrapper.examples.key_value_commands import OK, encode_echo, encode_field, encode_get, encode_set
from images.catalog import Catalog, Image
from images.fault_orders import FaultKind, FaultOrder, key_value_read
from replica_manager.core.voting.vote_count import vote_digest
from replica_manager.deploy.machine.cleanup import find_domains
from replica_manager.protocol.requests import Outcome
from tests.vm.framed_users import Answer, FramedUsers, User, framed_users
from tests.vm.ledger import Ledger
from tests.vm.vm_cell import OperatedCell, key_value_cell
from tests.waiting import BOOT_TIMEOUT_S, TIMEOUT_S, until

pytestmark = [pytest.mark.vm, pytest.mark.timeout(1800)]

USERS_PER_SERVER = 12
HONEST, LIAR = "s0.g1", "s1.g1"
HONEST_REQUESTS = 5
"""So many the liar executes faithfully before it begins."""
ROUNDS = 3


@dataclass
class Asked:
    """A request and its correct reply."""

    user: User
    number: int
    reply: bytes
    update: bytes
    answer: Future[Answer]

    @property
    def key(self) -> tuple[str, int]:
        """What `explain` calls it."""
        return self.user.client.hex(), self.number


@pytest.fixture(scope="module")
def cell(directory: Path, catalog: Catalog, treacherous_image: Image) -> Iterator[OperatedCell]:
    """All domains run an image that accepts fault orders, and one is ordered to lie."""
    emulated = {"acceleration": "tcg"}  # Where KVM does not work, each server would first probe it for 20 s.
    cell = key_value_cell(directory, treacherous_image, "libvirt", fault_injection=True, hypervisor=emulated)
    with cell.running():
        yield cell


def _ask_all(users: list[User], round_number: int) -> list[Asked]:
    """Let every user store, read or echo a value of their own, in turns."""
    asked = []
    for user in users:
        key, value = b"key-" + user.client, b"value of " + user.client
        payload, reply, update = [
            (encode_set(key, value), OK, PUT + encode_field(key) + encode_field(value)),
            (encode_get(key), OK + encode_field(value), b""),
            (encode_echo(value), OK + encode_field(value), b""),
        ][round_number % ROUNDS]
        answer = user.send(payload)
        asked.append(Asked(user, user.number, reply, update, answer))
    return asked


def _converse(cell: OperatedCell, users: FramedUsers) -> list[Asked]:
    """Have users talk to both servers, each storing, reading and echoing; every reply is the right one."""
    people = [users.enter(server) for server in cell.servers for _ in range(USERS_PER_SERVER)]
    order = FaultOrder(1, LIAR, FaultKind.WRONG_REPLY, first=HONEST_REQUESTS, amount=1000)
    people[0].ask(key_value_read(order))
    everything: list[Asked] = []
    for round_number in range(ROUNDS):
        asked = _ask_all(people, round_number)
        for one in asked:
            assert one.answer.result(TIMEOUT_S) == (Outcome.ANSWERED, one.reply)
        everything += asked
    return everything


def _contradictions(cell: OperatedCell) -> set[int]:
    """Return the sequence numbers at which both servers have detected the lie."""
    events = [event for event in cell.events("vote_contradicts") if event["data"]["domain"] == LIAR]
    found = [{event["data"]["sequence"] for event in events if event["server"] == server} for server in cell.servers]
    return set.intersection(*found)


def test_wrong_bytes_reach_no_client_and_the_liar_loses_its_role(cell: OperatedCell) -> None:
    """Every reply is correct. Only the domain whose votes differ is convicted, and `explain` shows why."""
    with framed_users(cell) as users:
        everything = _converse(cell, users)
    until(lambda: LIAR not in cell.domains("active"), "the liar has lost its role")
    contested = min(until(lambda: _contradictions(cell), "both servers name the liar"))
    accused = {event["data"]["domain"] for event in cell.events("vote_contradicts")}
    assert accused == {LIAR}
    found = cell.ask_spare("explain", str(contested))
    one = next(one for one in everything if one.key == (found["client"], found["number"]))
    _require_named(found, one)
    _require_table(cell.spare("explain", str(contested)), contested)
    for sequence in range(1, cell.status(0)["delivered"] + 1):
        assert cell.explain(0, sequence)["outcome"] == "stable", sequence


def _require_named(found: dict[str, Any], one: Asked) -> None:
    """The right reply is the stable one, the honest domain voted for it, the liar for something else."""
    right = vote_digest(one.reply, one.update).hex()
    assert (found["outcome"], found["stable_digest"]) == ("stable", right)
    votes = {vote["domain"]: vote for vote in found["votes"]}
    assert (votes[HONEST]["verdict"], votes[HONEST]["digest"]) == ("agrees", right)
    assert votes[LIAR]["verdict"] == "differs"
    assert votes[LIAR]["digest"] != right
    assert sum(vote["verdict"] == "agrees" for vote in votes.values()) >= 2


def _require_table(text: str, sequence: int) -> None:
    """`spare explain` without options: the outcome, and a line for each domain that voted."""
    assert f"sequence {sequence}" in text
    assert "stable" in text
    for domain, verdict in ((HONEST, "agrees"), (LIAR, "differs")):
        assert any(domain in line and verdict in line for line in text.splitlines()), text


def test_a_recovery_replaces_the_active_machines_while_a_client_writes(cell: OperatedCell) -> None:
    ledger = Ledger(cell)
    with ledger.writing():
        cell.wait_until_whole(BOOT_TIMEOUT_S)
        active, written = set(cell.domains("active")), len(ledger.written)
        outcome = cell.ask_spare("recover")
        assert len(ledger.written) > written, "nobody wrote meanwhile"
    assert (sorted(outcome["renewed"]), outcome["given_up"]) == ([0, 1], {})
    until(lambda: not active & set(find_domains(cell.paths)), "the old machines are gone")
    assert cell.events("machine_restored"), "fresh domains start from a saved machine"
    ledger.require()
