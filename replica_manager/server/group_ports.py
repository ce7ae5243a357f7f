"""Decides whether the cell takes envelopes of grouped writes, and connects a server's listeners to that decision.

An *envelope* is one ordered request that carries a *group* of several clients' writes, its *members*.

Source: docs/internals/rules.md, W1 and W4.
"""

from collections import OrderedDict
from collections.abc import Callable
from functools import lru_cache, partial
from pathlib import Path

from exec_wrapper.protocol import groups
from replica_manager.config.schema import Config
from replica_manager.core.cell.state import CellState
from replica_manager.intake.port import IntakePort
from replica_manager.intake.write_groups import OnDecided, WriteGroups
from replica_manager.protocol.framed_messages import TAKES_GROUPS
from replica_manager.protocol.identifiers import ClientId
from replica_manager.protocol.image_sets import images_in
from replica_manager.protocol.requests import Outcome, ReplySink, Submission
from replica_manager.records.events.log import EventLog
from replica_manager.server.tally import Tally
lazy from images.errors import ImageCorrupt
lazy from images.manifest import read_manifest

"""The first protocol version in which an envelope reserves a time for each of its members."""
NUMBERS_MAX = 16_384
"""The clients whose last request number is remembered. Forgetting one only has its next read ordered (R2)."""


def takes_groups(cell: CellState, is_able: Callable[[str], bool]) -> bool:
    """Return whether every image that a domain runs, or may boot, `is_able` to execute groups."""
    settled, rolling = cell.roll_outs.settled, cell.roll_outs.current
    if not cell.mode.is_best_effort or not all(map(settled.get, cell.members)):
        return False
    running = [domain.image for domain in cell.domains.values() if cell.is_present(domain.domain)]
    coming = [] if rolling is None else [*rolling.targets.values(), *rolling.former.values()]
    return all(map(is_able, images_in(*settled.values(), *running, *coming)))


@lru_cache(maxsize=64)
def executes_groups(image_directory: str, image_id: str) -> bool:
    """Return whether an image's manifest says so. An image that this host lacks does not count."""
    try:
        return read_manifest(Path(image_directory, image_id))[0].executes_groups is True
    except ImageCorrupt:
        return False


class GroupIntake:
    """The only way by which an envelope enters the cell."""

    def __init__(
        self,
        port: IntakePort,
        is_offered: Callable[[], bool],
        last_request: Callable[[ClientId], tuple[int, int]],
        tally: Tally,
    ) -> None:
        """`last_request` is that of the client table."""
        self._port, self.is_offered, self._last_request, self._tally = port, is_offered, last_request, tally

    def submit(self, sink: ReplySink, submission: Submission, is_valid: Callable[[bytes], bool]) -> None:
        """Order an envelope whose members are all `is_valid`, or answer the question `TAKES_GROUPS`."""
        client, number, payload = submission
        members = groups.decode_envelope(payload)
        is_repeated = 0 < number == self._last_request(client)[0]  # It reaches no domain again.
        if client == TAKES_GROUPS.client and self.is_offered():
            sink.replied(client, number, Outcome.ANSWERED, b"")
        elif members and all(map(is_valid, members)) and (self.is_offered() or is_repeated):
            self._port.submit(sink, submission)
            self._tally.note_group(client, number, len(members))
        else:
            sink.replied(client, number, Outcome.MALFORMED, b"")


def group_intake(
    config: Config, port: IntakePort, cell: CellState, events: EventLog, tally: Tally
) -> GroupIntake | None:
    """Return None if this server never takes groups. A recording and a drill need each request in its own entry."""
    is_able = partial(executes_groups, config.hypervisor.image_dir)
    if config.service.listen != "http" or config.service.record or not cell.mode.is_best_effort:
        return None

    def is_offered() -> bool:
        is_drilling = events.mark is not None
        return not is_drilling and takes_groups(cell, is_able)

    return GroupIntake(port, is_offered, lambda client: cell.clients.last_request(client), tally)


class EnvelopePort:
    """An `IntakePort` for those who may group writes. It leaves all but their envelopes to another port."""

    def __init__(self, port: IntakePort, intake: GroupIntake, is_valid: Callable[[bytes], bool] = bool) -> None:
        """`is_valid` checks a member as `port` checks a single request."""
        self._port, self._intake, self._is_valid = port, intake, is_valid
        self.open_client, self.forget = port.open_client, port.forget

    def submit(self, sink: ReplySink, submission: Submission) -> None:
        if groups.is_envelope(submission.payload):
            self._intake.submit(sink, submission, self._is_valid)
        else:
            self._port.submit(sink, submission)


class GroupingPort:
    """The `IntakePort` of a server's HTTP listener.

    It numbers the requests anew, because each takes between zero and two numbers, and a read must follow without a gap.
    """

    def __init__(self, port: IntakePort, writes: WriteGroups) -> None:
        self._port, self._writes = port, writes
        self._numbers: OrderedDict[ClientId, int] = OrderedDict()
        """By client: the last request number that this port has used for it."""
        self.open_client, self.forget = port.open_client, port.forget

    def submit(self, sink: ReplySink, submission: Submission) -> None:
        client, number, request = submission
        last = self._numbers.pop(client, 2 * (number - 1))
        self._remember(client, last)

        def send(payload: bytes, on_decided: OnDecided) -> None:
            nonlocal last
            last += 1
            self._remember(client, last)
            self._port.submit(_Callback(on_decided), Submission(client, last, payload))

        self._writes.submit(request, send, lambda outcome, reply: sink.replied(client, number, outcome, reply))

    def _remember(self, client: ClientId, number: int) -> None:
        self._numbers[client] = number
        if len(self._numbers) > NUMBERS_MAX:
            self._numbers.popitem(last=False)


class _Callback:
    """The `ReplySink` of one submission."""

    def __init__(self, on_decided: OnDecided) -> None:
        self._on_decided = on_decided

    def client_opened(self, token: int, client: ClientId | None) -> None:
        raise AssertionError("it has asked for no client id")

    def replied(self, client: ClientId, number: int, outcome: Outcome, reply: bytes) -> None:
        self._on_decided(outcome, reply)
