"""Attacks and failures that aim at the service's state, against the whole core of each server."""

from collections.abc import Callable
from typing import Any

from msgspec.msgpack import decode, encode
from msgspec.structs import replace

from agreement.pbft.checkpoints import Checkpoints
from agreement.pbft.membership import OPERATOR
from agreement.pbft.messages import Checkpoint, Commit, Handover, Reconfigure, Stable
from exec_wrapper.protocol.wire import TakeState
from replica_manager.byzantine.donor import REST_FACTOR, Donor
from replica_manager.byzantine.feed import Feed
from replica_manager.byzantine.messages import Body, FetchState, StateFetched, StateOffer, StateWanted, Update
from replica_manager.byzantine.passive import Passive, body_digest
from replica_manager.byzantine.recovery import Transfer
from replica_manager.protocol.requests import Outcome
from replica_manager.protocol.state_digest import part_digest
from tests.agreement.pbft.removed_rules import edit
from tests.replica_manager.byzantine.lockstep import TICK_MS, Cell, Domain
from tests.scenarios.byzantine.trap import trap
from tests.simulation.byzantine import canaries

REMOVALS = canaries.REMOVALS | {
    "checkpoint_needs_outcome": edit(
        Checkpoints._vote, "context.outbox.when_durable(", "outcome and context.outbox.when_durable("
    ),
    "domain_fed_from_the_log": edit(
        Feed.on_linked, "hello.cursor - 1", "min(hello.cursor - 1, self._journal.end.sequence)"
    ),
    "body_not_hashed": edit(Passive.on_update, "body_digest(update.head, update.body) != update.digest", "False"),
    "unchecked_manifest": edit(Transfer.on_fetched, " and answer.manifest.digest == answer.digest", ""),
    "no_rest_for_donors": edit(Donor._end, "REST_FACTOR *", "0 *"),
}
WRONG_STATE = "a correct server has a wrong state"


def lie(cell: Cell, faulty: int, change: Callable[[Any], Any]) -> None:
    """Pass the messages of one server through `change`, which returns None to withhold one."""
    cell.network = lambda sender, _, message: change(message) if sender == faulty else message


def holds_within(cell: Cell, duration_ms: int, condition: Callable[[], object]) -> bool:
    end_ms = cell.now_ms + duration_ms
    while not condition() and cell.now_ms < end_ms:
        cell.run(TICK_MS)
    return bool(condition())


def _return_without_state_while_checkpoints_are_withheld(work: Callable[[Cell], None]) -> None:
    cell = Cell()
    lie(cell, 3, lambda message: None if isinstance(message, Checkpoint | Stable | Handover | StateOffer) else message)
    cell[2].cut_power()
    cell[2].disks.clear()
    work(cell)
    request = cell.submit(b"set blocked 1")
    assert not cell.is_answered(request)
    cell[2].start()
    assert holds_within(cell, 3000, lambda: cell.is_answered(request)), "the cell is stuck at the limit"
    cell.run(200)
    assert cell.has_equal_states(0, 1, 2)


@trap(REMOVALS, no_state_at_limit="stuck at the limit")
def test_the_window_fills_while_the_server_that_could_move_it_lacks_the_state() -> None:
    _return_without_state_while_checkpoints_are_withheld(lambda cell: cell.write(8))


@trap(REMOVALS, no_state_at_limit="stuck at the limit")
def test_the_epoch_ends_while_the_server_that_could_certify_that_lacks_the_state() -> None:
    def work(cell: Cell) -> None:
        cell.write(2)
        cell.call(client=OPERATOR, command=Reconfigure(cell.first.successor()))

    _return_without_state_while_checkpoints_are_withheld(work)


@trap(REMOVALS, checkpoint_needs_outcome="the window does not move", domain_fed_from_the_log="gap|executed again")
def test_power_fails_everywhere_after_the_domains_have_committed_what_no_log_has() -> None:
    """Slots 4 and 5 lose their results, so that neither checkpoint of the window has an outcome digest."""
    cell = Cell()
    cell.write(3)
    cell.network = lambda _sender, _receiver, message: None if isinstance(message, Commit) else message
    requests = [cell.submit(b"append a x"), cell.submit(b"append a y", client="bob")]
    for server in cell.servers:
        server.is_disk_slow = True
    for sender, receiver, message in cell.sent:
        if isinstance(message, Commit):
            cell[receiver].core.receive(sender, message, cell.now_ms)
    cell.settle()
    assert [state[b"a"] for state in cell.states()] == [b"xy"] * 4
    assert not any(map(cell.results, requests))
    lie(cell, -1, lambda message: message)
    for server in cell.servers:
        server.domain.disk.write(server.domain.cursor, server.domain.rows)
        server.domain.disk.sync()
        server.cut_power()
        server.is_disk_slow = False
        server.start()
    assert [server.core.status().delivered_slot for server in cell.servers] == [3] * 4
    cell.write(3)
    request = cell.submit(b"get a", replier=0)
    assert holds_within(cell, 1000, lambda: cell.is_answered(request)), "the window does not move"
    assert (cell.results(request)[0].outcome, cell.results(request)[0].reply) == (Outcome.ANSWERED, b"xy")


def _send_wrong_update_bodies(*, with_their_digest: bool) -> None:
    def change(message: Any) -> Any:
        if not isinstance(message, Update) or message.head is None:
            return message
        body = decode(message.body, type=Body)
        wrong = encode(replace(body, updates=tuple((sequence, b"forged 1") for sequence, _ in body.updates)))
        return replace(
            message, body=wrong, digest=body_digest(message.head, wrong) if with_their_digest else message.digest
        )

    cell = Cell("rebft", refresh_updates_max=1)
    lie(cell, 2, change)
    cell.write(4)
    assert holds_within(cell, 2000, lambda: cell[3].domain.cursor == 5)
    assert cell.has_equal_states(0, 3), WRONG_STATE


@trap(REMOVALS, unchecked_update=WRONG_STATE, weak_certificate_of_f=WRONG_STATE)
def test_an_active_server_vouches_for_a_wrong_update() -> None:
    _send_wrong_update_bodies(with_their_digest=True)


@trap(REMOVALS, body_not_hashed=WRONG_STATE)
def test_an_active_server_sends_a_wrong_update_under_the_right_digest() -> None:
    _send_wrong_update_bodies(with_their_digest=False)


def _replace_a_domain(change_of: Callable[[Cell], Callable[[Any], Any]]) -> None:
    """Server 3 has lost its domain. Server 0 lies, and is the first to be asked."""
    cell = Cell()
    cell.write(5)
    lie(cell, 0, change_of(cell))
    cell[3].cut_power()
    cell[3].disks.clear()
    cell[3].start()
    assert holds_within(cell, 3000, lambda: cell[3].seen("domain_replaced"))
    assert cell.has_equal_states(1, 3), WRONG_STATE
    assert next(receiver for _, receiver, message in cell.sent if isinstance(message, FetchState)) == 0


@trap(REMOVALS, unchecked_part=WRONG_STATE)
def test_a_donor_sends_a_wrong_part() -> None:
    def change(message: Any) -> Any:
        return replace(message, data=b"forged 1") if isinstance(message, StateFetched) and message.data else message

    _replace_a_domain(lambda _: change)


@trap(REMOVALS, unchecked_manifest=WRONG_STATE)
def test_a_donor_sends_the_manifest_of_a_shortened_state() -> None:
    def change_of(cell: Cell) -> Callable[[Any], Any]:
        def change(message: Any) -> Any:
            if not isinstance(message, StateFetched) or (manifest := message.manifest) is None:
                return message
            first_as_last = part_digest(manifest.sequence + 1, 0, True, cell[0].core.read_part("s3", 0))
            return replace(message, manifest=replace(manifest, parts=first_as_last))

        return change

    _replace_a_domain(change_of)


@trap(REMOVALS, no_rest_for_donors="blocked most of the time")
def test_a_server_asks_a_blocking_service_for_its_state_without_end() -> None:
    snapshot_ms, duration_ms = 2 * TICK_MS, 30 * TICK_MS
    blocked: list[tuple[int, list[Any]]] = []
    taken_ms: list[int] = []

    class BlockingDomain(Domain):
        """On server 0, a snapshot delays all answers by `snapshot_ms`."""

        def receive(self, frame: Any) -> list[Any]:
            answers = super().receive(frame)
            if self is cell[0].domain and isinstance(frame, TakeState):
                blocked.append((cell.now_ms + snapshot_ms, []))
                taken_ms.append(cell.now_ms)
            if self is cell[0].domain and blocked:
                blocked[0][1].extend(answers)
                return []
            return answers

    cell = Cell(domain_type=BlockingDomain)
    while cell.now_ms < duration_ms:
        cell[3].core.context.submit_command(1, StateWanted().command)
        cell.run(TICK_MS)
        if blocked and blocked[0][0] <= cell.now_ms:
            cell[0].core.on_domain_frames(cell[0].domain.name, blocked.pop()[1], cell.now_ms)
    assert len(taken_ms) <= 2, "the service is blocked most of the time"
    assert taken_ms[1] - taken_ms[0] > REST_FACTOR * snapshot_ms
