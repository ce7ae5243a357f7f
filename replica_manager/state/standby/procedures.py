"""Carries out the steps of `decisions` on real cells."""

import contextlib
import os
import secrets
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field

from msgspec.structs import asdict, replace

from agreement.pbft.membership import Role
from replica_manager.admin.byzantine.orders import POLL_S, current_membership
from replica_manager.admin.byzantine.verdict import shortened
from replica_manager.admin.cell_view import look_at_servers
from replica_manager.admin.fault_model import fault_model
from replica_manager.admin.members import start_thread
from replica_manager.admin.operations import prepare_stop
from replica_manager.byzantine.configured import application_of
from replica_manager.config.byzantine_rules import is_remote_client, remote_client
from replica_manager.config.schema import Config
from replica_manager.protocol.control_errors import ControlError, ControlUnavailable
from replica_manager.protocol.control_methods import Call, Control
from replica_manager.protocol.following import OFFER_BYTES, Assurance, Progress, Question, Standing
from replica_manager.protocol.modes import mode_of
from replica_manager.records.archive.chain import Link
from replica_manager.records.processes import Reporter
from replica_manager.records.standby_pair import (
    Pair,
    Records,
    StandbyError,
    as_primary,
    as_standby,
    standby_record,
    trusted_pairing,
    write_pair,
)
from replica_manager.records.state_files.fitting import ImportedState, for_standby, require_fit
from replica_manager.records.state_files.state_disk import OpenStateFile
from replica_manager.state.backups.collecting import voters_of
from replica_manager.state.backups.writing import RETRY_DELAYS_S, export_with_retries
from replica_manager.state.standby import decisions
from replica_manager.state.standby.follower import ROUND_S, Follower, retire
from replica_manager.state.standby.images import first_images
from replica_manager.state.standby.primary import ANSWER_S, ASK_S, Connections, Voters
from replica_manager.state.standby.sites import SeenPrimary, SeenStandby, seen_primary
from replica_manager.state.standby.target import Promoted, Refused, Target
from replica_manager.state.standby.voting import NewSocket, VotingTarget, change_pairing
from replica_manager.state.standby.warm import WarmTarget
from replica_manager.system.durable_files import remove_mark
from replica_manager.system.scratch import disposable_directory
from replica_manager.system.system_calls import release_large_blocks

STALL_S, SALVAGE_S = 120.0, 15.0
"""How long a command waits for the standby to advance: usually, and if the operator has accepted a loss."""


@dataclass(frozen=True)
class Cells:
    """The `Sites` of a primary and its standby. Every method may raise `ControlError` and `OSError`."""

    primary: Config
    other: Config | None
    """The standby. Only a detachment can do without its cell file."""
    reporter: Reporter
    new_socket: NewSocket | None = None
    """Makes the sockets that reach a standby in network namespaces."""
    look_s: float = ASK_S
    """How long a look waits for each server of the primary."""

    @property
    def standby(self) -> Config:
        """The standby's configuration."""
        assert self.other is not None, "`names` says that there is none"
        return self.other

    @property
    def names(self) -> tuple[str, str]:
        return self.primary.cell.name, self.other.cell.name if self.other else ""

    def report(self, text: str) -> None:
        self.reporter(text)

    def target(self, pair: Pair, start: Callable[[ImportedState], object] = lambda _: None) -> Target:
        """Return the standby of a pair."""
        if fault_model(self.standby.cell).orders_as_standby:
            return VotingTarget(self.standby, pair, start, self.new_socket)
        return WarmTarget(self.standby, pair, self.report, start)

    # -- the records -------------------------------------------------------------------------------------------

    def records(self, cell: str) -> Records:
        config = self.primary if cell == self.primary.cell.name else self.standby
        return Records(as_primary(config), as_standby(config))

    def store(self, cell: str, pair: Pair) -> None:
        """See `Sites`. A directory may have been moved since the last command."""
        if pair.standby == self.names[1]:
            own, other = self.primary.path.resolve(), self.standby.path.resolve()
            pair = replace(pair, standby_file=os.path.relpath(other, own.parent))
            pair = replace(pair, primary_file=os.path.relpath(own, other.parent))
        write_pair(pair, self.primary if cell == pair.primary else None, self.standby if cell == pair.standby else None)

    # -- looking -----------------------------------------------------------------------------------------------

    def look_at_primary(self, history: str, link: Link | None) -> SeenPrimary:
        try:
            voters = Voters(*voters_of(self.primary))
        except ControlError as error:
            seen = SeenPrimary(absent=str(shortened(error)))
        else:
            with contextlib.closing(Connections(self.primary)) as servers:
                question = Question(history, *(link or Link(0, "")))
                found = servers.call_all(voters, Control.follow_check(question), self.look_s)
            seen = seen_primary(found, len(voters.servers), voters.needed, history, link)
            seen = seen._replace(absent=_absence(servers))
        if fault_model(self.primary.cell).has_membership and (pairing := trusted_pairing(self.primary)):
            seen = seen._replace(waits=pairing.awaits is not None) if seen.waits is None else seen
            seen = seen._replace(state="ended") if pairing.role is Role.ENDED and seen.is_stopped else seen
        return seen

    def look_at_standby(self, pair: Pair) -> SeenStandby:
        try:
            link = self.target(pair).look()
        except Promoted:
            return SeenStandby("promoted")
        except ControlUnavailable as error:
            return SeenStandby("silent", problem=str(error), error=ControlUnavailable)
        except ControlError as error:
            return SeenStandby("other" if isinstance(error, Refused) else "silent", problem=str(error))
        stated = (standing.complete_at for standing in self._standby_standings()) if pair.waits else ()
        # The lowest positions may all be lies, so skip as many as there can be liars.
        vouched = sorted(value for value in stated if value is not None)[fault_model(self.standby.cell).liars_max :]
        return SeenStandby("following", link, min(vouched, default=None))

    def differences(self) -> list[str]:
        """Return the settings with which the two cells would run the service differently."""

        def settings(config: Config) -> dict[str, object]:
            found = asdict(application_of(config))
            named = {"listen": found.pop("is_http"), "determinism": found.pop("is_best_effort")}
            return found | named | {"clock_start_us": bool(found["clock_start_us"])}

        return [name for name, value in settings(self.primary).items() if value != settings(self.standby)[name]]

    def _standby_standings(self) -> list[Standing]:
        with contextlib.closing(Connections(self.standby)) as servers:
            found = servers.call_all(servers.everyone, Control.follow_check(Question("", 0, "")))
        return list(found.values())

    # -- the steps ---------------------------------------------------------------------------------------------

    def copy(self, pair: Pair, goal: int, *, is_patient: bool) -> None:
        """See `Sites`. This process copies the updates unless a follower is at work."""
        stall_s = STALL_S if is_patient else SALVAGE_S
        self.report(f"copying the updates up to sequence {goal}")
        follower = Follower(self.primary, self.standby, pair, self.target(pair), lambda _: None, ROUND_S / 5)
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

    def set_waiting(self, waits: bool) -> int:
        return change_pairing(self.primary, awaits=current_membership(self.standby).cell_id if waits else None).sequence

    def assure(self, position: int | None) -> bool:
        runs = () if position is None else tuple(standing.run for standing in self._standby_standings())
        assurance = Assurance(position, runs)
        with contextlib.closing(Connections(self.standby)) as servers:
            servers.call_all(servers.everyone, Control.follow_assure(assurance))
        return len(servers.errors) <= fault_model(self.standby.cell).liars_max

    def rehearse(self, pair: Pair, *, needs_majority: bool) -> int:
        return self.target(pair).rehearse(needs_majority=needs_majority)

    def end_primary(self) -> int:
        prepare_stop(self.primary, self.report)
        return change_pairing(self.primary, role=Role.ENDED).sequence

    def drain_primary(self, pair: Pair, *, is_patient: bool) -> int:
        prepare_stop(self.primary, self.report)
        positions, _ = retire(self.primary, pair, STALL_S if is_patient else SALVAGE_S, drains=True)
        if missing := [str(server.id) for server in self.primary.server if server.id not in positions]:
            raise StandbyError(f"server {', '.join(missing)} of cell {pair.primary} may still accept writes")
        return max(positions.values())

    def resume_primary(self, pair: Pair) -> None:
        self._tell_all(Control.follow_resume(history=pair.history, name=pair.standby))

    def fence(self, pair: Pair, *, is_forced: bool) -> bool:
        with contextlib.suppress(ControlError):
            if pair.primary_id and current_membership(self.primary).pairing.role is Role.ENDED:
                return True
        return not retire(self.primary, pair, ASK_S, is_forced=is_forced)[1]

    def promote_standby(self, pair: Pair) -> int:
        return self.target(pair).promote()

    def release(self, pair: Pair) -> None:
        self._tell_all(Control.follow_detach(history=pair.history, name=pair.standby))

    def _tell_all(self, call: Call[object]) -> None:
        with contextlib.closing(Connections(self.primary)) as servers:
            servers.call_all(servers.everyone, call, ANSWER_S)
        for server, error in servers.errors.items():
            reason = shortened(error)
            self.report(f"warning: server {server} was not told ({reason}); repeat the command when it is back")

    def follow(self, take_over: Callable[[], object]) -> None:
        """Copy updates until the standby is detached, or until it is promoted and the primary has stopped serving."""
        if decisions.recorded(self).phase == "creating":
            self.report("waiting until `spare standby create` has started the standby")
        while (pair := decisions.recorded(self)).phase == "creating":
            time.sleep(ROUND_S / 10)
        release_large_blocks(OFFER_BYTES)
        take_over()
        with contextlib.suppress(Promoted):
            if not pair.is_chosen or (pair.phase == "promoting" and not decisions.is_followed_to_the_end(pair)):
                Follower(self.primary, self.standby, pair, self.target(pair), self.report).run(is_lasting=True)
            if not pair.is_promoted:
                if pair.primary_id:
                    self.assure(None)
                self.report(f"cell {pair.standby} has been detached")
                return
        self.report(f"cell {pair.standby} has been promoted; making sure that {pair.primary} refuses clients")
        while not self.fence(pair, is_forced=False):
            time.sleep(ROUND_S)


@dataclass(frozen=True, kw_only=True)
class NewCells(Cells):
    """The `NewSites` of a cell and the one that is to be its standby."""

    look_s: float = ANSWER_S
    archive: Callable[[], object]
    start: Callable[[ImportedState], object]
    """Replaces the other cell by a new one that imports a state."""
    start_clients: Callable[[Pair], object]
    """See `connect`."""
    stack: contextlib.ExitStack
    """Deletes the backup."""
    _backups: dict[str, ImportedState] = field(default_factory=dict)
    """By history."""

    def check(self, *, waits: bool) -> None:
        """Refuse cells whose settings do not fit."""
        primary, standby = self.primary.cell, self.standby.cell
        if primary.name == standby.name:
            raise StandbyError(f"both cells have the name {primary.name}", f"change `name` in {self.standby.path}")
        for cell in (primary, standby):
            if cell.has_tpms:
                message = f'cell {cell.name} has mode = "{cell.mode}", in which a promotion would need all servers'
                raise StandbyError(message, 'use backups, or mode = "pbft" or "rebft"')
            if not (fault_model(cell).orders_as_standby or mode_of(cell.mode, cell.f).has_passive_replicas):
                raise StandbyError(f'cell {cell.name} has mode = "{cell.mode}", which has no updates', "use backups")
        if fault_model(primary).orders_as_standby != fault_model(standby).orders_as_standby:
            message = f'a cell with mode = "{standby.mode}" cannot follow one with mode = "{primary.mode}"'
            raise StandbyError(message, f"change `mode` in {self.standby.path}")
        if waits and not fault_model(primary).has_proxy:
            raise StandbyError('replies can wait only with mode = "pbft" or "rebft"', "omit --wait")
        if waits and not primary.durability == standby.durability == "sync":
            raise StandbyError(
                "a power cut could lose writes for which replies have waited", 'set durability = "sync" in both cells'
            )
        if names := self.differences():
            hint = f"copy these settings to {self.standby.path}"
            raise StandbyError(f"the cells would run the service differently: {', '.join(names)}", hint)

    @contextlib.contextmanager
    def creating(self) -> Iterator[None]:
        """Hold back the primary's alarms about a new standby. They return by themselves if this process dies."""
        everyone, is_over = Voters(tuple(server.id for server in self.primary.server), 1), threading.Event()

        def tell() -> None:
            with contextlib.closing(Connections(self.primary)) as servers:
                while not is_over.is_set():
                    servers.call_all(everyone, Control.follow_creating(history="", is_creating=True))
                    is_over.wait(ASK_S)
                servers.call_all(everyone, Control.follow_creating(history="", is_creating=False))

        thread = start_thread(tell)
        try:
            yield
        finally:
            is_over.set()
            thread.result()

    def is_primary_a_standby(self) -> bool:
        return look_at_servers(self.primary).is_standby

    def archive_standby(self) -> None:
        if self.standby.backup.is_archiving and not look_at_servers(self.standby).is_standby:
            self.archive()

    def attach(self, pair: Pair) -> Pair:
        voters, scratch = (
            Voters(*voters_of(self.primary)),
            self.stack.enter_context(disposable_directory("spare-standby-")),
        )
        with contextlib.closing(Connections(self.primary)) as servers:
            runs = servers.call_all(voters, Control.follow_attach(history=pair.history, name=pair.standby), ANSWER_S)
            if absence := _absence(servers):
                raise StandbyError(absence, "every server of the primary must run; see `spare status`")
            self.report(f"taking a backup of cell {pair.primary}")
            export_with_retries(self.primary, path := scratch / f"{pair.primary}.state", self.report, RETRY_DELAYS_S)
            with OpenStateFile(path) as file:
                require_fit(state := file.verify(), "the primary's state", for_standby(self.standby), 0)
            head, self._backups[pair.history] = state.head, ImportedState(path, state.content_digest.hex())
            pair = replace(pair, service=head.service, position=head.point - 1, time_us=head.service_time_us)
            pair = replace(pair, state_digest=state.content_digest.hex())
            for server, run in runs.items():
                anchor = Progress(pair.history, pair.standby, "", *pair.base, (run,))
                servers.call(server, Control.follow_report(anchor))
        return pair

    def start_standby(self, pair: Pair) -> Pair:
        self.target(pair, self.start).create(self._backups.pop(pair.history))
        return replace(pair, images=first_images(self.primary, self.standby, voters_of(self.primary)[1]))

    def forget_former_role(self) -> None:
        remove_mark(standby_record(self.standby))

    def connect(self, pair: Pair) -> None:
        self.start_clients(pair)

    def new_pair(self) -> Pair:
        former = (record for name in self.names for record in self.records(name) if record)
        number = max([time.time_ns(), *(int(record.history[:16], 16) + 1 for record in former)])
        pair = Pair(f"{number:016x}{secrets.token_hex(24)}", *self.names, "")
        if not fault_model(self.primary.cell).has_membership:
            return pair
        membership = current_membership(self.primary)
        clients = tuple(
            remote_client(client.name) for client in membership.clients if not is_remote_client(client.name)
        )
        return replace(pair, primary_id=membership.cell_id.hex(), clients=clients)


def _absence(servers: Connections) -> str:
    """Say why a server gave no answer in the last call; empty if all have answered."""
    for server, error in servers.errors.items():
        return f"server {server}: {shortened(error)}"
    return ""
