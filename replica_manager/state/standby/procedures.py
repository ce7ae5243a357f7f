"""Creates, follows, promotes and detaches a standby. Each procedure can be repeated after an interruption."""

import contextlib
import os
import secrets
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from types import NoneType

from msgspec.structs import asdict, replace

from agreement.pbft.membership import Role
from replica_manager.admin.byzantine.orders import POLL_S, current_membership
from replica_manager.admin.byzantine.verdict import reached, shortened
from replica_manager.admin.cell_view import look_at_servers
from replica_manager.admin.fault_model import fault_model
from replica_manager.admin.members import start_thread
from replica_manager.byzantine.configured import application_of
from replica_manager.config.byzantine_rules import is_remote_client, remote_client
from replica_manager.config.schema import Config
from replica_manager.protocol.control_errors import ControlError, RequestRefused
from replica_manager.protocol.following import OFFER_BYTES, Progress, Question, Standing
from replica_manager.protocol.modes import mode_of
from replica_manager.records.processes import Reporter
from replica_manager.records.standby_pair import (
    Pair,
    StandbyError,
    as_primary,
    as_standby,
    choose,
    standby_record,
    write_pair,
)
from replica_manager.records.state_files.fitting import ImportedState, for_standby, require_fit
from replica_manager.records.state_files.state_disk import OpenStateFile
from replica_manager.state.backups.collecting import voters_of
from replica_manager.state.backups.writing import RETRY_DELAYS_S, export_with_retries
from replica_manager.state.standby.follower import ROUND_S, Follower, retire
from replica_manager.state.standby.images import first_images
from replica_manager.state.standby.primary import ANSWER_S, ASK_S, Connections, Voters
from replica_manager.state.standby.target import Promoted, Refused, Target
from replica_manager.state.standby.voting import NewSocket, VotingTarget, change_pairing
from replica_manager.state.standby.warm import WarmTarget
from replica_manager.system.durable_files import remove_mark
from replica_manager.system.scratch import disposable_directory
from replica_manager.system.system_calls import release_large_blocks

STALL_S, SALVAGE_S = 120.0, 15.0
"""How long a command waits for the standby to advance: usually, and if the operator has accepted a loss."""
OUTDATED = "use the current copies of both cells' directories"


@dataclass(frozen=True, slots=True)
class Cells:
    """A primary and its standby. Every method may raise `ControlError` and `OSError`."""

    primary: Config
    standby: Config
    report: Reporter
    new_socket: NewSocket | None = None
    """Makes the sockets that reach a standby in network namespaces."""

    def _target(self, pair: Pair, start: Callable[[ImportedState], object] = lambda _: None) -> Target:
        if fault_model(self.standby.cell).orders_as_standby:
            return VotingTarget(self.standby, pair, start, self.new_socket)
        return WarmTarget(self.standby, pair, self.report, start)

    def recorded(self) -> Pair:
        """Return the record of a standby that has been created. A choice in either copy counts."""
        self._require_direction()
        own, other = as_primary(self.primary), as_standby(self.standby)
        pair = (
            other
            if own is None or (other and other.history == own.history and other.is_chosen and not own.is_chosen)
            else own
        )
        names = self.primary.cell.name, self.standby.cell.name
        # The record of a promotion outlasts the way back. Acting on it again would overwrite the current roles.
        later = (other, None if own else as_standby(self.primary))
        is_over = pair and any(one and one.history > pair.history for one in later)
        if pair is None or is_over or (pair.primary, pair.standby) != names or pair.phase == "creating":
            raise StandbyError(f"cell {names[1]} is not a standby of {names[0]}", "run `spare standby create`")
        return pair

    def _require_direction(self) -> None:
        if (pair := as_standby(self.primary)) and pair.phase == "following":
            hint = f"run `spare standby` commands in the directory of {pair.primary}, even if that cell is lost"
            raise StandbyError(f"cell {pair.standby} is itself the standby of {pair.primary}", hint)

    def _records(self) -> list[Pair]:
        found = (read(one) for one in (self.primary, self.standby) for read in (as_primary, as_standby))
        return [one for one in found if one]

    def _record(self, pair: Pair, **changes: object) -> Pair:
        return write_pair(self._located(replace(pair, **changes)), self.primary, self.standby)

    def _located(self, pair: Pair) -> Pair:
        """A directory may have been moved since the last command."""
        own, other = self.primary.path.resolve(), self.standby.path.resolve()
        return replace(
            pair, standby_file=os.path.relpath(other, own.parent), primary_file=os.path.relpath(own, other.parent)
        )

    # -- create ------------------------------------------------------------------------------------------------

    def check(self, *, waits: bool) -> Pair | None:
        """Refuse cells that cannot be paired. Return the record of an earlier `create` for them, if there is one."""
        primary, standby = self.primary.cell, self.standby.cell
        if primary.name == standby.name:
            raise StandbyError(f"both cells have the name {primary.name}", f"change `name` in {self.standby.path}")
        for one in (primary, standby):
            if not (fault_model(one).orders_as_standby or mode_of(one.mode, one.f).has_passive_replicas):
                raise StandbyError(f'cell {one.name} has mode = "{one.mode}", which has no updates', "use backups")
        if fault_model(primary).orders_as_standby != fault_model(standby).orders_as_standby:
            message = f'a cell with mode = "{standby.mode}" cannot follow one with mode = "{primary.mode}"'
            raise StandbyError(message, f"change `mode` in {self.standby.path}")
        if waits and not fault_model(primary).has_proxy:
            raise StandbyError('replies can wait only with mode = "pbft" or "rebft"', "omit --wait")
        if waits and not primary.durability == standby.durability == "sync":
            raise StandbyError(
                "a power cut could lose writes for which replies have waited", 'set durability = "sync" in both cells'
            )
        if names := self._differences():
            hint = f"copy these settings to {self.standby.path}"
            raise StandbyError(f"the cells would run the service differently: {', '.join(names)}", hint)
        self._require_direction()
        if as_standby(self.primary) and look_at_servers(self.primary).is_standby:
            hint = "run this command in the directory of the cell that serves, or finish the promotion"
            raise StandbyError(f"cell {primary.name} has not been promoted, so its state may be outdated", hint)
        own = as_primary(self.primary)
        if own and own.is_promoted:
            hint = f"run `spare standby create` in the directory of {own.standby}"
            raise StandbyError(f"cell {primary.name} has been replaced by its standby {own.standby}", hint)
        for pair in self._records():
            is_same = (pair.primary, pair.standby) == (primary.name, standby.name)
            if pair.phase not in ("promoted", "detached", *(("creating", "following") if is_same else ())):
                hint = f"run `spare standby {'promote' if pair.is_promoted else 'detach'}` for {pair.primary} first"
                raise StandbyError(f"cell {pair.standby} is still the standby of {pair.primary}", hint)
        return own if own and not own.is_chosen else None

    def _differences(self) -> list[str]:
        def settings(config: Config) -> dict[str, object]:
            found = asdict(application_of(config))
            named = {"listen": found.pop("is_http"), "determinism": found.pop("is_best_effort")}
            return found | named | {"clock_start_us": bool(found["clock_start_us"])}

        return [name for name, value in settings(self.primary).items() if value != settings(self.standby)[name]]

    @contextlib.contextmanager
    def creating(self) -> Iterator[None]:
        """Hold back the primary's alarms about a new standby. They return by themselves if this process dies."""
        everyone, is_over = Voters(tuple(one.id for one in self.primary.server), 1), threading.Event()

        def tell() -> None:
            with contextlib.closing(Connections(self.primary)) as servers:
                while not is_over.is_set():
                    servers.call_all(everyone, NoneType, "follow_creating", history="", is_creating=True)
                    is_over.wait(ASK_S)
                servers.call_all(everyone, NoneType, "follow_creating", history="", is_creating=False)

        thread = start_thread(tell)
        try:
            yield
        finally:
            is_over.set()
            thread.result()

    def create(self, start: Callable[[ImportedState], object]) -> Pair:
        """Have the primary keep its updates, take a backup, and `start` the standby from it."""
        pair, voters = self._new_pair(), Voters(*voters_of(self.primary))
        with (
            contextlib.closing(Connections(self.primary)) as servers,
            disposable_directory("spare-standby-") as scratch,
        ):
            servers.call_all(voters, Standing, "follow_check", ANSWER_S, **asdict(Question(pair.history, 0, "")))
            _require_all(servers)
            write_pair(pair, self.primary, None)
            runs = servers.call_all(voters, str, "follow_attach", ANSWER_S, history=pair.history, name=pair.standby)
            _require_all(servers)
            self.report(f"taking a backup of cell {pair.primary}")
            export_with_retries(self.primary, path := scratch / f"{pair.primary}.state", self.report, RETRY_DELAYS_S)
            with OpenStateFile(path) as file:
                require_fit(state := file.verify(), "the primary's state", for_standby(self.standby), 0)
            head = state.head
            pair = self._record(pair, service=head.service, position=head.point - 1, time_us=head.service_time_us)
            anchor = Progress(pair.history, pair.standby, "", *pair.base, tuple(runs.values()))
            for server, run in runs.items():
                servers.call(server, NoneType, "follow_report", **asdict(replace(anchor, runs=(run,))))
            self._target(pair, start).create(ImportedState(path, state.content_digest.hex()))
        pair = replace(pair, images=first_images(self.primary, self.standby, voters.needed))
        remove_mark(standby_record(self.standby))  # It may have been a primary, whose state is gone now.
        return self._record(pair, phase="following")

    def _new_pair(self) -> Pair:
        number = max([time.time_ns(), *(int(one.history[:16], 16) + 1 for one in self._records())])
        history = f"{number:016x}{secrets.token_hex(24)}"
        pair = self._located(Pair(history, self.primary.cell.name, self.standby.cell.name, ""))
        if not fault_model(self.primary.cell).has_membership:
            return pair
        membership = current_membership(self.primary)
        clients = tuple(remote_client(one.name) for one in membership.clients if not is_remote_client(one.name))
        return replace(pair, primary_id=membership.cell_id.hex(), clients=clients)

    def activate(self, pair: Pair, connect: Callable[[], object], *, waits: bool) -> Pair:
        """Let the standby catch up, and make replies wait if wanted. `connect` gives the proxies the standby."""
        pair = self._record(pair, waits=pair.waits or waits)
        connect()
        self._catch_up(pair, self._primary_position(pair))
        if pair.waits:
            self.report(f"replies of cell {pair.primary} wait for the standby from now on")
            begun = change_pairing(self.primary, awaits=current_membership(self.standby).cell_id)
            self._catch_up(pair, begun.sequence)
        return self._record(pair, is_lossless=pair.waits)

    # -- follow ------------------------------------------------------------------------------------------------

    def follow(self) -> None:
        """Copy updates until the standby is detached, or until it is promoted and the primary has stopped serving."""
        pair = self.recorded()
        release_large_blocks(OFFER_BYTES)
        with contextlib.suppress(Promoted):
            if not pair.is_chosen or pair.phase == "promoting":
                Follower(self.primary, self.standby, pair, self._target(pair), self.report).run()
            if not pair.is_promoted:
                self.report(f"cell {pair.standby} has been detached")
                return
        self.report(f"cell {pair.standby} has been promoted; making sure that {pair.primary} refuses clients")
        while not self._fence(pair):
            time.sleep(ROUND_S)

    def _fence(self, pair: Pair) -> bool:
        """Return whether the primary can no longer serve."""
        with contextlib.suppress(ControlError):
            if pair.primary_id and current_membership(self.primary).pairing.role is Role.ENDED:
                return True
        return not retire(self.primary, pair, ASK_S)[1]

    def _primary_position(self, pair: Pair, *, must_serve: bool = True) -> int:
        voters = Voters(*voters_of(self.primary))
        with contextlib.closing(Connections(self.primary)) as servers:
            found = servers.call_all(voters, Standing, "follow_check", **asdict(Question(pair.history, 0, "")))
        usable = [one for one in found.values() if _could_serve(one) or not must_serve]
        if len(usable) < voters.needed:
            raise StandbyError(f"cell {pair.primary} does not {'serve' if found else 'answer'}", "see `spare status`")
        return reached((one.position for one in found.values()), voters.needed)

    def _catch_up(self, pair: Pair, goal: int, stall_s: float = STALL_S) -> None:
        """Wait until the standby is at `goal`. This process copies the updates unless a follower is at work."""
        self.report(f"copying the updates up to sequence {goal}")
        follower = Follower(self.primary, self.standby, pair, self._target(pair), lambda _: None, ROUND_S / 5)
        thread, copied, since_s = start_thread(follower.run), -1, time.monotonic()
        worked_s = since_s  # Silent servers slow each step down, so `stall_s` applies only to a known problem.
        try:
            while (obstacle := follower.obstacle).refusal or follower.copied < goal:
                if follower.copied > copied:
                    copied, since_s = follower.copied, time.monotonic()
                if obstacle.refusal:
                    raise Refused(obstacle.refusal, obstacle.problem)
                worked_s = max(worked_s, since_s) if obstacle.problem else time.monotonic()
                if follower.stop.wait(POLL_S) or time.monotonic() > min(worked_s + stall_s, since_s + STALL_S):
                    message = f"the standby does not reach sequence {goal}: {obstacle.problem or 'it gets no updates'}"
                    raise StandbyError(message, "see `spare status` of both cells, and repeat the command")
        finally:
            follower.stop.set()
            thread.result()

    # -- promote -----------------------------------------------------------------------------------------------

    def promote(self, *, accepts_loss: bool) -> tuple[Pair, int]:
        """Switch to the standby. Return the record and the last position that the standby has of the primary."""
        pair = self.recorded()
        choose(pair, "promoting")
        with contextlib.suppress(Promoted):
            if pair.phase != "promoted":
                pair = self._prepare_promotion(pair, accepts_loss)
        pair = self._record(choose(pair, "promoting"))
        cut = self._target(replace(pair, last_position=0) if accepts_loss else pair).promote()
        pair = self._record(pair, phase="promoted", is_lossless=pair.is_lossless and cut >= pair.last_position)
        if not (is_fenced := self._fence(pair)):
            self.report(
                f"warning: servers of cell {pair.primary} cannot be reached, and may serve when they return; keep "
                "clients away from them, and repeat this command then, unless a follower still runs"
            )
        return self._record(pair, is_fenced=is_fenced), cut

    def _prepare_promotion(self, pair: Pair, accepts_loss: bool) -> Pair:
        if pair.is_chosen:
            position = self._standby_position(pair)
        else:  # After a refusal here, the primary still serves, and the operator can still detach.
            pair = replace(pair, last_position=self._reported_position(pair))
            position = self._target(pair).rehearse()
            if position < pair.last_position and not accepts_loss:
                message = f"cell {pair.standby} had copied sequence {pair.last_position}, but is now at {position}"
                raise StandbyError(message, "start all its servers, create the standby again, or add --accept-loss")
        try:
            return self._switch_as_planned(pair, SALVAGE_S if accepts_loss or pair.is_lossless else STALL_S)
        except Promoted:
            raise
        except ControlError as error:
            reason = f"a planned switch is not possible: {shortened(error)}"
        if not (accepts_loss or pair.is_lossless):
            loss = f"a promotion loses every write after sequence {position} that is not copied by then"
            raise StandbyError(f"{reason}; {loss}", "repair the primary and repeat the command, or add --accept-loss")
        self.report(reason)
        if not pair.is_lossless and retire(self.primary, pair, ASK_S)[0]:
            try:
                self._catch_up(pair, self._primary_position(pair, must_serve=False), SALVAGE_S)
            except ControlError as error:
                self.report(f"warning: {error}")
        return pair

    def _reported_position(self, pair: Pair) -> int:
        """Return how far the primary has been told that the standby is; 0 if it does not answer."""
        standings, needed = _standings(self.primary, pair)
        if sum(one.relation == "detached" for one in standings) >= needed:
            raise StandbyError(f"cell {pair.primary} says that {pair.standby} has been detached", OUTDATED)
        told = (one.status for one in standings if one.status and one.status.history == pair.history)
        return reached((one.copied for one in told), needed)

    def is_seen_promoted(self, pair: Pair) -> bool:
        """Return whether the standby answers, and has been promoted."""
        try:
            self._standby_position(pair)
        except ControlError as error:
            return isinstance(error, Promoted)
        return False

    def _standby_position(self, pair: Pair) -> int:
        with contextlib.closing(self._target(pair)) as target:
            return (target.stated_position() if isinstance(target, VotingTarget) else target.position()).through

    def _switch_as_planned(self, pair: Pair, stall_s: float) -> Pair:
        """Stop the primary's writes, and copy the rest. Most is copied first, so that clients wait only briefly."""
        self._catch_up(pair, self._primary_position(pair, must_serve=not pair.is_chosen), stall_s)
        self.report(f"stopping the writes of cell {pair.primary}")
        if pair.primary_id:
            pair = self._record(choose(pair, "promoting"))
            self._catch_up(pair, last := change_pairing(self.primary, role=Role.ENDED).sequence, stall_s)
            return replace(pair, is_lossless=True, last_position=last)
        try:
            positions, _ = retire(self.primary, pair, stall_s, drains=True)
            if missing := [str(one.id) for one in self.primary.server if one.id not in positions]:
                raise StandbyError(f"server {', '.join(missing)} of cell {pair.primary} may still accept writes")
            self._catch_up(pair, max(positions.values()), stall_s)
        except BaseException as error:
            if not pair.is_chosen and not isinstance(error, Promoted):
                _tell_all(self.primary, pair, "follow_resume", self.report)
            raise
        return replace(pair, is_lossless=True, last_position=max(positions.values()))


def detach(primary: Config, standby: Config | None, pair: Pair, report: Reporter, *, force: bool = False) -> None:
    """Let the primary go on alone. `standby` is None if its cell file is lost. Raises `ControlError` and `OSError`."""
    other = as_standby(standby) if standby else None
    if other is None or other.history != pair.history:
        standby = None
    else:
        choose(other, "detaching")
    standings, needed = _standings(primary, pair)
    if sum(one.status.history > pair.history for one in standings if one.status) >= needed:
        raise StandbyError(f"cell {pair.primary} has a newer standby than {standby_record(primary)} shows", OUTDATED)
    if standby and pair.phase == "following" and Cells(primary, standby, report).is_seen_promoted(pair):
        hint = f"{OUTDATED}; if another cell runs in the standby's place, stop that one first"
        raise StandbyError(f"cell {pair.standby} has been promoted, so {pair.primary} must not go on alone", hint)
    if pair.phase == "following" and not force and sum(map(_could_serve, standings)) < needed:
        message = f"cell {pair.primary} does not serve, so {pair.standby} may have the last copy of the data"
        raise StandbyError(message, "run `spare standby promote`; to give up the standby all the same, add --force")
    pair = write_pair(choose(pair, "detaching"), primary, standby)
    if pair.waits:
        try:
            change_pairing(primary, awaits=None)
        except ControlError as error:
            hint = "repeat the command when the cell runs, or has been restored"
            raise StandbyError(f"the detachment is recorded, but replies still wait: {error}", hint) from error
    _tell_all(primary, pair, "follow_detach", report)
    write_pair(replace(pair, phase="detached"), primary, standby)


def _could_serve(server: Standing) -> bool:
    """A server that an interrupted switch has stopped counts too."""
    return server.is_serving or bool(server.status and server.status.is_retired)


def _standings(primary: Config, pair: Pair) -> tuple[list[Standing], int]:
    """Return what the reachable servers know of the pair, and how many must agree. The primary may be lost."""
    try:
        voters = Voters(*voters_of(primary))
    except ControlError:
        return [], 1
    with contextlib.closing(Connections(primary)) as servers:
        found = servers.call_all(voters, Standing, "follow_check", **asdict(Question(pair.history, 0, "")))
    return list(found.values()), voters.needed


def _tell_all(primary: Config, pair: Pair, method: str, report: Reporter) -> None:
    with contextlib.closing(Connections(primary)) as servers:
        everyone = Voters(tuple(one.id for one in primary.server), 1)
        servers.call_all(everyone, object, method, ANSWER_S, history=pair.history, name=pair.standby)
    for server, error in servers.errors.items():
        report(f"warning: server {server} was not told ({shortened(error)}); repeat the command when it is back")


def _require_all(servers: Connections) -> None:
    """A server of an earlier release could not even decode the membership of a cell that waits or has ended."""
    for server, error in servers.errors.items():
        if isinstance(error, RequestRefused) and error.code == "not_found":
            raise StandbyError(f"server {server} cannot keep updates for a standby", "upgrade SPARE on all servers")
        hint = "every server of the primary must run; see `spare status`"
        raise StandbyError(f"server {server}: {shortened(error)}", hint)
