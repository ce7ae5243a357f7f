"""A standby in the default mode, whose servers run appliers. docs/internals/design/standby.md has the design.

An *applier* runs on each server of the standby in place of its manager, and passes the updates on to the domains. A
promotion *seals* the appliers' journals, so that the follower can add nothing. It then fixes the *cut*, the place at
which the promoted cell's log begins.
"""

import secrets
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from functools import partial

import msgspec

from agreement.identifiers import MemberId
from replica_manager.admin.cell_view import look, look_at_servers
from replica_manager.admin.connections import connect
from replica_manager.admin.control_client import ControlClient
from replica_manager.admin.members import ask_all
from replica_manager.config.schema import Config
from replica_manager.protocol.applying import PIECE_BYTES, Append, Cut, Piece, Place, Progress
from replica_manager.protocol.control_errors import ControlError, ControlTimeout, RequestRefused
from replica_manager.protocol.control_methods import Call, Control
from replica_manager.protocol.health import SERVES
from replica_manager.protocol.member_state import MemberState
from replica_manager.protocol.modes import mode_of
from replica_manager.protocol.status import Status
from replica_manager.records.archive.chain import Link
from replica_manager.records.archive.segment import Segment, encode_head, encode_records
from replica_manager.records.processes import Reporter
from replica_manager.records.standby_pair import Pair, StandbyError, cut_record
from replica_manager.records.state_files.fitting import ImportedState
from replica_manager.state.standby.target import Promoted, Refused
from replica_manager.system.durable_files import replace_file
from replica_manager.system.host_load import LoadTimer

ASK_S, SEND_S, POLL_S = 5.0, 120.0, 0.1
SILENCE_S = 60.0
"""How long all servers may be silent between the end of their appliers and the start of their managers."""
AGAIN = "see `spare status` of the standby, and then repeat the command"


class WarmTarget:
    """A `Target`. Its position is that of the server which is furthest ahead; the others catch up from that one."""

    def __init__(self, config: Config, pair: Pair, report: Reporter, start: Callable[[ImportedState], object]) -> None:
        """`start` replaces the standby's cell by a new one that imports a state."""
        self._config, self._pair, self._report, self._start = config, pair, report, start
        self._servers = [server.id for server in config.server]
        self._cut_file = cut_record(config)
        self._limit_s = (config.timeouts.boot_ms + config.timeouts.state_ms) / 1000
        self._appliers: dict[int, Progress] = {}
        self._errors: dict[int, ControlError] = {}
        """What the servers have answered since the last survey."""

    def create(self, state: ImportedState) -> None:
        self._start(state._replace(standby=self._pair.history))

    def position(self) -> Link:
        """See `Target`. This also takes servers that are behind one batch further."""
        self._survey()
        if self._has_manager or any(progress.is_sealed for progress in self._appliers.values()):
            raise Promoted(f"cell {self._config.cell.name} has been promoted")
        others = {image for progress in self._appliers.values() for image in progress.images} - set(self._pair.images)
        if others and self._pair.images:
            message = f"the standby runs {min(others)}, but was created with {', '.join(self._pair.images)}"
            raise Refused("service", message, f"undo that in {self._config.path}, and restart the standby")
        place = self._furthest()
        self._level(place, is_final=False)
        return Link(place.through, place.chain)

    def apply(self, segment: Segment, start: Link) -> None:
        found = self.position()
        if found.contradicts(start):
            raise Refused("history", f"the standby has other updates up to {start.through} than the primary")
        if found != start or segment.after != start.through:
            raise StandbyError(f"the standby is at {found.through}, but the updates follow {segment.after}")
        # A server that cannot catch up gets them too. It refuses them, and raises the alarm.
        place = self._furthest()
        takers = [
            server for server, progress in self._appliers.items() if progress.place == place or server in self._errors
        ]
        parts = [encode_head(segment.after), *encode_records(segment.records, segment.through)]
        taken = self._ask(takers, partial(self._send, parts, place, False), SEND_S)
        if not taken:
            raise self._failure("no server of the standby takes the updates")

    def look(self) -> Link:
        self._survey()
        self._require_cut(self._recorded_cut())
        if self._has_manager or any(progress.is_sealed for progress in self._appliers.values()):
            raise Promoted(f"cell {self._config.cell.name} has been promoted")
        place = self._furthest()
        return Link(place.through, place.chain)

    def _require_cut(self, cut: Cut | None) -> None:
        if cut is None and self._has_manager:
            message = f"cell {self._config.cell.name} is no standby, and {self._cut_file} does not show its promotion"
            raise Refused("history", message, "copy that file from the workstation that has promoted it")

    def _minority(self, servers: Collection[int]) -> str:
        """Say why these servers and the witnesses could not agree. A witness that has lost its disk has no vote."""
        config, count = self._config, len(servers)
        if 2 * count <= (total := len(config.server) + len(config.witness)):
            count += sum(answer.incarnation == 1 for answer in look(config).witness_answers.values())
        text = f"cell {config.cell.name} could not serve: {count} of its {total} members are no majority"
        return text * (2 * count <= total)

    def rehearse(self, *, needs_majority: bool = True) -> int:
        """See `Target`. Updates keep arriving, so the servers need not be current at the same moment.

        A server counts once it has reached the position that the standby had at the start of this call.
        """
        goal, counts, timer = self.position().through, dict[int, int](), LoadTimer(self._limit_s)
        while True:
            for server, progress in (before := self._appliers).items():
                if progress.is_disk_full:
                    self._errors[server] = StandbyError("its disk is full")
                elif progress.place.through >= goal and progress.current_count > counts.get(server, 0):
                    counts[server] = progress.current_count
            shortage = self._shortage(counts.values(), goal) or (self._minority(counts) if needs_majority else "")
            if not shortage:
                return goal
            failure = self._failure(shortage)
            time.sleep(POLL_S)
            self.position()
            # Waiting may help while a server's domains are catching up, or a server that does not count yet advances.
            may_improve = any(
                not before.get(server, progress).is_settled or (server not in counts and progress != before.get(server))
                for server, progress in self._appliers.items()
            )
            if not (may_improve and timer.left_s()):
                raise failure

    def promote(self) -> int:
        """See `Target`. A server that has missed the promotion joins the cell when this is repeated."""
        cut = self._recorded_cut()
        self._survey()
        self._require_cut(cut)
        if sum(not progress.is_sealed for progress in self._appliers.values()) == len(self._servers):
            cut = None  # A seal precedes the cut, so all servers were put back to a time before it.
        if cut is None:
            self._prepare(None)  # before the seal, so that following continues after a refusal
        if not self._ask(self._appliers, Control.applier_seal(), SEND_S) and cut is None:
            raise self._failure("no server of the standby can begin the promotion")
        self._prepare(cut, only_sealed=True)
        if cut is None:
            cut = Cut(self._furthest(), min(progress.version for progress in self._appliers.values()))
            replace_file(self._cut_file, msgspec.json.encode(cut))
        told = self._ask(self._appliers, Control.applier_promote(cut=cut), SEND_S)
        for server in sorted(set(self._servers) - told.keys()):
            if not isinstance(error := self._errors.get(server, "it was starting"), Promoted | _Joining):
                self._report(f"server {server} has missed the promotion ({error}); repeat the command when it is back")
        self._wait_until_serving(told)
        return cut.place.through

    def close(self) -> None:
        """Do nothing: no connection outlasts a call."""

    # -- the servers -------------------------------------------------------------------------------------------

    def _ask[ResultT](
        self, servers: Iterable[int], ask: Call[ResultT] | Callable[[int, ControlClient], ResultT], timeout_s: float
    ) -> dict[int, ResultT]:
        """Return the results of the servers that give one, and note the errors of the others."""
        results, errors = ask_all(self._config, ask, servers, timeout_s=timeout_s)
        self._errors |= errors
        return results

    def _survey(self) -> None:
        self._errors = {}
        self._appliers = self._ask(self._servers, _progress, ASK_S)
        if any(progress.place.history != self._pair.history for progress in self._appliers.values()):
            raise Refused("history", f"cell {self._config.cell.name} is the standby of another history")

    @property
    def _has_manager(self) -> bool:
        return any(isinstance(error, Promoted) for error in self._errors.values())

    def _furthest(self) -> Place:
        if not self._appliers:
            raise self._failure("no server of the standby answers")
        return max((progress.place for progress in self._appliers.values()), key=lambda place: place.through)

    def _failure(self, what: str) -> StandbyError:
        reasons = (f"; server {server}: {error}" for server, error in sorted(self._errors.items()))
        return StandbyError(what + "".join(reasons), AGAIN)

    def _send(
        self, parts: Iterable[bytes], after: Place, is_final: bool, _server: int, client: ControlClient
    ) -> Progress:
        upload, positions = secrets.token_hex(8), [progress.place.through for progress in self._appliers.values()]
        for index, piece in enumerate(_pieces(parts)):
            client.call(Control.applier_upload(Piece(upload, index * PIECE_BYTES, piece)))
        everywhere = min(positions) if len(positions) == len(self._servers) else 0
        return client.call(Control.applier_append(Append(upload, after, everywhere, is_final)))

    def _level(self, goal: Place, *, is_final: bool) -> bool:
        """Copy one batch from a server at `goal` to each that is behind. Return whether any has advanced."""
        source = next((server for server, progress in self._appliers.items() if progress.place == goal), None)
        if source is None:
            return False

        def copy(server: int, client: ControlClient) -> Progress:
            after = self._appliers[server].place
            with connect(self._config, MemberId.server(source), SEND_S) as donor:
                donor.stream_timeout_s = SEND_S
                parts = donor.stream(Control.applier_read(after=after.through))
                return self._send(parts, after, is_final, server, client)

        able = {
            server: state for server, state in self._appliers.items() if state.current_count or not state.is_settled
        }
        behind = [server for server, progress in able.items() if progress.place.through < goal.through]
        advanced = self._ask(behind, copy, SEND_S)
        self._appliers |= advanced
        return bool(advanced)

    # -- the promotion -----------------------------------------------------------------------------------------

    def _recorded_cut(self) -> Cut | None:
        try:
            cut = msgspec.json.decode(self._cut_file.read_bytes(), type=Cut)
        except FileNotFoundError:
            return None
        except (msgspec.DecodeError, UnicodeDecodeError) as error:
            hint = "delete it only if every server of the standby still reports the state standby"
            raise StandbyError(f"{self._cut_file} is damaged: {error}", hint) from error
        return cut if cut.place.history == self._pair.history else None

    def _prepare(self, cut: Cut | None, *, only_sealed: bool = False) -> None:
        """Bring the servers and their domains to one place. Raises `StandbyError` if too few get there to serve."""
        timer = LoadTimer(self._limit_s)
        while True:
            self._survey()
            if only_sealed:
                self._appliers = {server: progress for server, progress in self._appliers.items() if progress.is_sealed}
            goal = self._furthest() if cut is None else cut.place
            if cut is None and goal.through < self._pair.last_position:
                message = f"the writes after sequence {goal.through} are only on a server that does not answer"
                raise StandbyError(message, "start that server of the standby, or add --accept-loss")
            if self._level(goal, is_final=True):
                timer.restart()
            elif all(progress.is_settled for progress in self._appliers.values()) or not timer.left_s():
                break
            time.sleep(POLL_S)
        at_goal = [progress for progress in self._appliers.values() if progress.place == goal]
        counts = [progress.current_count for progress in at_goal if progress.current_count]
        if (shortage := self._shortage(counts, goal.through)) and not self._has_manager:
            raise self._failure(shortage)

    def _shortage(self, counts: Collection[int], goal: int) -> str:
        """Say why too few domains are at `goal` to vote, if so. `counts` has their number on each server with any."""
        f, absent = self._config.cell.f, len(self._servers) - len(counts)
        needed = mode_of("spare", f).threshold(max(0, f - absent), has_unfenced_departure=absent > 0)
        return f"{needed} replicas must be at position {goal}, but only {sum(counts)} are" * (sum(counts) < needed)

    def _wait_until_serving(self, told: Collection[int]) -> None:
        timer, silence = LoadTimer(self._limit_s), LoadTimer(SILENCE_S)
        while not _serves((view := look_at_servers(self._config)).answers, told):
            if view.answers:
                silence.restart()
            outages = [answer.outage for answer in view.answers.values() if answer.outage]
            if not timer.left_s() or not silence.left_s() or any(outage.is_final for outage in outages):
                reason, hint = (outages[0].reason, outages[0].hint) if outages else (view.state, AGAIN)
                raise ControlTimeout(f"cell {self._config.cell.name} is promoted, but does not serve: {reason}", hint)
            time.sleep(POLL_S)


class _Joining(ControlError):
    """The server has no state, and gets one as soon as the cell serves."""


def _pieces(parts: Iterable[bytes]) -> Iterator[bytes]:
    """Cut a stream into pieces of `PIECE_BYTES` and a shorter rest, without a second copy of a large update."""
    rest = bytearray()
    for part in parts:
        for offset in range(0, len(part), PIECE_BYTES):
            rest += part[offset : offset + PIECE_BYTES]
            if len(rest) >= PIECE_BYTES:
                yield bytes(rest[:PIECE_BYTES])
                del rest[:PIECE_BYTES]
    yield bytes(rest)


def _progress(_server: int, client: ControlClient) -> Progress:
    """Ask a server's applier. Without one, raise `_Joining` for a learning server, and else `Promoted`."""
    try:
        return client.call(Control.applier())
    except RequestRefused as error:
        if error.code != "not_found":
            raise
    if client.call(Control.status()).state == MemberState.LEARNING.value:
        raise _Joining("it has no state")
    raise Promoted("it runs its manager")


def _serves(answers: Mapping[int, Status], told: Collection[int]) -> bool:
    states = {server: answer.state for server, answer in answers.items()}
    are_started = all(states.get(server) in (*SERVES, MemberState.LEARNING.value) for server in told)
    return are_started and any(state in SERVES for state in states.values())
