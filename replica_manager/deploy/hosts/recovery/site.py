"""The `Site` of a real cell: carries out the steps of a turn on the servers, the hosts and the key directory."""

import contextlib
import os
import shutil
import time
from collections.abc import Callable, Collection, Iterator

from agreement.identifiers import MemberId
from agreement.pbft.membership import client_name_of
from replica_manager.admin.byzantine.operations import compare_states
from replica_manager.admin.byzantine.orders import ASK_LIMIT_S, current_membership, polls
from replica_manager.admin.byzantine.reconfiguration import enrol_tpms, lock_out, try_to_enrol_tpms
from replica_manager.admin.byzantine.verdict import checked, shortened
from replica_manager.admin.cell_view import ASK_TIMEOUT_S, CellView, look_at_servers
from replica_manager.admin.host_recovery import (
    Record,
    Turn,
    exposure_s,
    hosts_of,
    read_record,
    recorded_window,
    write_record,
)
from replica_manager.admin.members import ask_all
from replica_manager.admin.pki.cell_keys import supersede_member_key
from replica_manager.admin.pki.keys import load_authority
from replica_manager.admin.pki.signing_keys import create_key
from replica_manager.config import signing_files
from replica_manager.config.key_files import key_limits, member_name
from replica_manager.config.paths import CellPaths, key_directory
from replica_manager.config.schema import Config
from replica_manager.deploy.errors import DeployError, HostsFailed
from replica_manager.deploy.hosts import deployment, workstation
from replica_manager.deploy.hosts.cell_file import Host, sections
from replica_manager.deploy.hosts.facts import HostFacts, Survey
from replica_manager.deploy.hosts.host_keys import erase_server_keys
from replica_manager.deploy.hosts.host_lock import locking_hosts
from replica_manager.deploy.hosts.layout import host_config, layout_of
from replica_manager.deploy.hosts.playbook import Report, run_recovery_task, run_role
from replica_manager.deploy.hosts.recovery.host_command import run_host_command
from replica_manager.deploy.hosts.recovery.ssh_trust import known_keys, require_safe_settings
from replica_manager.deploy.hosts.recovery.turn import Findings, take_turn
from replica_manager.deploy.interface import Options
from replica_manager.protocol.control_errors import ControlError, ControlTimeout
from replica_manager.protocol.control_methods import Control
from replica_manager.protocol.control_results import TpmProof
from replica_manager.protocol.health import SERVES
from replica_manager.system.locks import locked, unlock
lazy from replica_manager.admin.pki.enrolments import NONCE_BYTES, known_enrolment

LOCK_FILE = "host-recovery.lock"
SETTLE_S = 20.0
"""How long the servers get to become sound before a turn, and to enter its epoch."""
MARK_LIMIT_S = 60
"""For each task on a host that has not been reinstalled yet. Its intruder could otherwise hold the turn."""
LOOK_PAUSE_S = 0.4


def has_untrusted_hosts(config: Config) -> bool:
    """Return whether host recovery applies to a cell."""
    return config.cell.is_byzantine and config.cell.kind == "hosts"


def renew_host(
    config: Config, options: Options, candidates: Collection[int], report: Report, limit_s: float
) -> tuple[Turn, bool]:
    """Take one turn; see `take_turn`. `limit_s` applies to each wait for the servers.

    Also return whether what runs beside the members, such as the front, is confirmed to work.
    """
    load_authority(key_directory(config), config.cell.name)  # Only the workstation has its key.
    with _locked(config) as lock:
        site = HostSite(config, options, report, limit_s, lock)  # It refuses unsafe settings of SSH.
        with locking_hosts(config, options):
            return take_turn(site, candidates), site.has_companions


@contextlib.contextmanager
def _locked(config: Config) -> Iterator[int]:
    message = "another turn is in progress, or the `host_command` of an interrupted one still runs"
    busy = DeployError(message, "wait until it ends; the command is killed after host_limit_s")
    with locked(key_directory(config) / LOCK_FILE, refusal=busy) as descriptor:
        try:
            yield descriptor
        finally:
            unlock(descriptor)  # A daemon that `host_command` has started shares the lock.


class HostSite:
    """See `Site`. Ansible reaches only the host whose turn it is, so no other host can hold a turn."""

    def __init__(self, config: Config, options: Options, report: Report, limit_s: float, lock: int) -> None:
        self._config, self._options, self._limit_s, self._lock = config, options, limit_s, lock
        self._keys, self._request = key_directory(config), deployment.request_of(config, options)
        self.hosts, self.report, self.now_s = hosts_of(config), report, time.time
        self.has_companions = False
        """Whether `clean_up` has deployed them, and found no problem."""
        deployment.check_deployment(config, options, report)
        for server in self.hosts:
            require_safe_settings(self._host_of(server), options)
        self._text, self._catalog = (
            deployment.deployable_text(config),
            workstation.catalog_directory(self._request, config),
        )
        self._as_on_hosts = host_config(self._text, self._catalog) or config

    def load(self) -> Record:
        return read_record(self._keys)

    def store(self, record: Record) -> None:
        write_record(self._keys, record)

    # -- before the host is touched --------------------------------------------------------------------------------

    def survey(self) -> Findings:
        self._require_supplies()
        with contextlib.suppress(ControlTimeout):  # A server may still be catching up after the last turn.
            self._await(lambda view: len(_sound(view)) == len(self.hosts), SETTLE_S, "")
        try_to_enrol_tpms(self._config, self.report, keeps_pcrs=True)
        offers, agreed = compare_states(self._config, self._limit_s)
        membership, view = current_membership(self._config), look_at_servers(self._config)
        if membership.weights.keys() != self.hosts.keys():
            raise DeployError("the cell file lists other servers than the membership", "run `spare deploy` first")
        if sum(answer.host_interval_s is None for answer in view.answers.values()) > view.liars_max:
            raise DeployError("the servers run without `host_command` in [recovery]", "run `spare deploy` first")
        agreeing = [server for server, manifest in offers.items() if manifest == agreed]
        sound = set(_sound(view)).difference(view.verdict.plain if view.verdict else ())
        return Findings(membership, sound, agreeing, offers.keys() - agreeing)

    def _require_supplies(self) -> None:
        """Refuse now what would otherwise fail when the host is empty."""
        program = self._config.recovery.host_command[0]
        if shutil.which(str(self._config.path.parent / program) if "/" in program else program) is None:
            raise DeployError(f"{program} is not an executable program", "correct `host_command` in [recovery]")
        empty = dict.fromkeys(self.hosts.values(), HostFacts())
        supplies = workstation.gather(Survey(self._request, self._text, self._as_on_hosts, empty, {}), self._catalog)
        if supplies.package is None:
            raise DeployError("a reinstalled host needs the package, and none was found", "pass --package FILE")
        for server in self._as_on_hosts.server:
            if server.image and server.id not in supplies.chosen_images:
                raise DeployError(f"{self._catalog} has no image {server.image}", "name its catalog with --images")

    def create_key(self, server: int) -> bytes:
        erase_server_keys(self._config, self._keys)
        return create_key(self._keys, client_name_of(server))

    def holds_current_key(self, turn: Turn) -> bool:
        is_here = signing_files.secret_file(self._keys, client_name_of(turn.server), turn.key).exists()
        return is_here and current_membership(self._config).server_keys.get(turn.server) == turn.key

    def lock_out(self, turn: Turn) -> None:
        lock_out(self._config, turn.server, turn.key, self.report, self._limit_s)
        self._tell_servers(turn, away=turn.server)

    # -- the host --------------------------------------------------------------------------------------------------

    def reinstall(self, turn: Turn) -> bool:
        try:
            self._on_host(turn, "leave_marker", limit_s=MARK_LIMIT_S)
        except HostsFailed as error:  # The host may be down, or its intruder may refuse.
            self.report(f"warning: no marker was left, so a mere reboot may go unnoticed: {shortened(error)}")
        epoch = current_membership(self._config).epoch

        def has_copies(view: CellView) -> bool:
            # A quorum is not required: if a liar has fallen silent, only this turn can give the cell one again.
            others = [answer for server, answer in view.answers.items() if server != turn.server]
            holders = [one for one in others if one.state in (*SERVES, "not_serving")]
            return sum(one.members is not None and one.members.epoch >= epoch for one in holders) > view.liars_max

        self._await(has_copies, SETTLE_S, f"too few other servers have the state to reinstall {turn.host}")
        former = known_keys(self._host_of(turn.server), self._options)
        rules = self._config.recovery
        self.report(f"{turn.host}: running {rules.host_command[0]}")
        run_host_command([*rules.host_command, turn.host], self._config.path.parent, rules.host_limit_s, self._lock)
        if is_trusted := bool(former & known_keys(self._host_of(turn.server), self._options)):
            self.report(
                f"warning: SSH still accepts a former key of {turn.host}, with which an intruder could pass for it, so"
                " it does not count as reinstalled; `host_command` must replace all its entries in `known_hosts`"
            )
        return is_trusted

    def install(self, turn: Turn) -> bool:
        member = MemberId.server(turn.server)
        if is_rebooted := self._on_host(turn, "set_aside") != "reinstalled":
            self.report(f"warning: {turn.host} was rebooted, not reinstalled; an intruder may still be there")
        if self._config.cell.has_tpms:
            self._require_reset(turn)
        supersede_member_key(self._config, self._keys, member)
        self._tell_servers(turn)
        request = deployment.request_of(self._config, self._options, action="renew", member=member_name(member))
        run_role(self._config, request, self._options, self.report)
        return is_rebooted

    def _require_reset(self, turn: Turn) -> None:
        """Give keys only to the machine with the enrolled TPM, and only after a reset. Stolen keys can fake neither."""
        nonce, membership = os.urandom(NONCE_BYTES), current_membership(self._config)
        proof = checked(self._on_host(turn, "show_tpm", key=nonce.hex()), TpmProof, turn.server)
        shown = known_enrolment(self._keys, membership, turn.server, proof, self._config.byzantine.pcrs, nonce)
        former = membership.enrolments.get(turn.server)
        if former and (former.key, former.reset_count) == (shown.key, shown.reset_count):
            raise DeployError(f"the TPM of {turn.host} shows no reset", "check that `host_command` resets the host")
        self.report(f"{turn.host}: its TPM shows the same machine, and a reset")

    def copy_key(self, turn: Turn) -> None:
        name, there = client_name_of(turn.server), CellPaths.of(self._as_on_hosts).keys
        source, target = (str(signing_files.secret_file(keys, name, turn.key)) for keys in (self._keys, there))
        self._on_host(turn, "copy_key", source=source, target=target)

    def start(self, turn: Turn) -> None:
        signing_files.erase_secret(self._keys, client_name_of(turn.server), turn.key)
        self._on_host(turn, "admit")

    def confirm(self, turn: Turn) -> None:
        def is_sound(view: CellView) -> bool:
            if turn.server in view.answers and view.answers[turn.server].needs_key:
                raise DeployError(f"server {turn.server} cannot vote with its key", "repeat the turn")
            return turn.server in _sound(view)

        self.report(f"waiting for server {turn.server} to load the state")
        self._await(is_sound, self._limit_s, f"server {turn.server} is not confirmed to be sound")
        if self._config.cell.has_tpms:
            enrol_tpms(self._config, self.report, self._limit_s)
            failure = f"server {turn.server} casts plain votes"
            self._await(lambda view: bool(view.verdict and turn.server not in view.verdict.plain), SETTLE_S, failure)

    def clean_up(self, turn: Turn) -> None:
        """A failure is only a warning, or a host could keep the next turn from beginning."""
        self._tell_servers(turn)
        try:
            self._on_host(turn, "delete_set_aside")
            self.has_companions = deployment.deploy_companions(self._config, self._options, self.report)
        except ControlError as error:
            self.report(f"warning: server {turn.server} is renewed, but {error}")

    def _host_of(self, server: int) -> Host:
        return Host.of(sections(self._config)[MemberId.server(server)])

    def _on_host(self, turn: Turn, operation: str, limit_s: int = 0, **paths: str) -> object:
        layout = layout_of(self._as_on_hosts, self._request, turn.host)
        ticket = signing_files.admission_ticket(CellPaths.of(self._as_on_hosts).keys, client_name_of(turn.server))
        task = {"operation": operation, "layout": layout, "key": turn.key.hex(), "limit_s": limit_s}
        task |= {"ticket": str(ticket), **paths}
        return run_recovery_task(self._host_of(turn.server), task, self._request, self._options, self.report)

    # -- the servers -----------------------------------------------------------------------------------------------

    def _tell_servers(self, turn: Turn, away: int | None = None) -> None:
        """Give the servers the window and the limits of TLS keys. One that misses this gets it in the next turn."""
        record, now_s = self.load(), self.now_s()
        call = Control.note_host_recovery(
            exposure_s=exposure_s(record, self.hosts, now_s),
            is_window=recorded_window(record, self.hosts, 0, now_s).age_s is not None,
            key_limits=key_limits(self._keys),
            away=away,
        )
        servers = [server for server in self.hosts if server != turn.server or turn.step == "clean_up"]
        _, errors = ask_all(self._config, call, servers, timeout_s=ASK_TIMEOUT_S, limit_s=ASK_LIMIT_S)
        for server, error in sorted(errors.items()):
            self.report(f"warning: server {server} was not told of the turn: {shortened(error)}")

    def _await(self, is_reached: Callable[[CellView], bool], limit_s: float, failure: str) -> None:
        for _ in polls(limit_s, lambda: failure):
            if is_reached(look_at_servers(self._config)):
                return
            time.sleep(LOOK_PAUSE_S)


def _sound(view: CellView) -> list[int]:
    """Return the servers that answer, know host recovery, and are sound according to `f + 1` servers."""
    answering = [server for server, answer in view.answers.items() if answer.host_interval_s is not None]
    return [server for server in answering if view.verdict and server in view.verdict.sound]
