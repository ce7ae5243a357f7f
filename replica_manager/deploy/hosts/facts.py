"""The inputs of the planner: what the role found on the hosts, and what the workstation wants there."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Literal

import msgspec

from agreement.identifiers import MemberId
from replica_manager.admin.byzantine.verdict import Verdict, judge_answers
from replica_manager.admin.fault_model import FaultModel, fault_model
from replica_manager.config.key_files import member_name
from replica_manager.config.schema import Config
from replica_manager.deploy.errors import DeployError
from replica_manager.deploy.hosts.cell_file import sections
from replica_manager.deploy.hosts.names import HostNames
from replica_manager.deploy.hosts.sharing import Claims
from replica_manager.protocol.control_results import TpmProof
from replica_manager.protocol.health import SERVES
from replica_manager.protocol.status import NO_STATUS, Status

CELL_FILE = "/etc/spare/cell.toml"
"""In slot 0; see `HostNames.cell_file`."""
Action = Literal["deploy", "renew", "replace", "retire", "start", "stop"]


class Request(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The variables of the role, which `defaults/main.yml` describes."""

    cell_file: str
    action: Action = "deploy"
    member: str = ""
    package: str = ""
    images: str = ""
    state_file: str = ""
    state_digest: str = ""
    discard_state: bool = False
    timeout_s: int = 0
    cell_text: str = ""
    """With `replace`: the new content of the cell file, which is written once the checks have passed."""
    dry_run: bool = False
    left_out: list[str] = []
    pause_id: str = ""
    may_be_alive: bool = False
    """With `replace`: if the member still runs on its former host, only prepare the new one, instead of refusing."""
    prepares_upgrade: bool = False
    """Deliver the images of the cell file now, because `spare service upgrade` is about to bootstrap with them."""
    standby: str = ""
    """See `ImportedState.standby`."""


class MemberFacts(msgspec.Struct, frozen=True):
    """One member on its host."""

    has_state: bool = False
    """Whether it has an agreement log or domain disks."""
    absent_mounts: list[str] = []
    """The mount points in /etc/fstab that its state or its `storage` needs, and on which nothing is mounted."""
    lacks_reflinks: bool = False
    """Whether that is true of the file system of a `storage` directory."""
    is_active: bool = False
    """Whether systemd runs the unit, or is about to restart it."""
    is_running: bool = False
    """Whether the unit has a process."""
    is_enabled: bool = False
    is_current_build: bool = False
    """Whether that process runs the cell's release."""
    cell_text: str = ""
    """The cell file with which that process started; empty if that is unknown."""
    status: dict[str, Any] | None = None
    """The answer of its control socket, unchecked, because the host may lie. `Survey.status_of` reads it."""
    foreign_unit: str = ""
    """A unit file that takes precedence over that of the package."""
    address: str = ""
    """What its private address resolves to on the host."""
    address_error: str = ""
    """Why the host cannot listen on that address."""
    pause_id: str = ""
    """Set while `spare service upgrade` keeps the server from answering clients."""
    replaced_key: str = ""
    """The id of a key with which the member refuses to run here; see `records.replacement`."""
    standby_notes: str = ""
    """The text of `CellPaths.standby_notes`."""
    tpm: TpmProof | None = None
    """With `minbft` and `reminbft`, unless the server is active or there is a `tpm_error`."""
    tpm_error: str = ""


class HostFacts(msgspec.Struct, frozen=True):
    """One host, as the role's module `spare_host` reports it."""

    error: str = ""
    """Why the host could not be inspected. If this is set, nothing else is known."""
    architecture: str = ""
    """Debian's name; empty on another system."""
    cpu_info: str = ""
    """What /proc/cpuinfo says of the first processor."""
    version: str = ""
    """Of the package; empty unless it is completely installed."""
    build: str = ""
    """Of the release with which this cell's members would start."""
    missing_packages: list[str] = []
    cell_text: str = ""
    keys: dict[str, str] = {}
    """The key directory by file name: the text of certificates, and the SHA-256 of everything else."""
    digests: dict[str, str] = {}
    """SHA-256 of the files that the cell file refers to, by path."""
    missing_directories: list[str] = []
    images: list[str] = []
    approvals: list[str] = []
    idle_timers: list[str] = []
    bootstrap_mark: str | None = None
    """Set from the start of a bootstrap until the cell was seen to serve: the imported digest, or empty."""
    has_served: bool = False
    """Whether a server here has answered a client. It records that durably before its first reply."""
    members: dict[str, MemberFacts] = {}
    claims: dict[str, Claims] = {}
    """Of every cell that is deployed here, or has left its data, by name."""
    first_cell_text: str = ""
    """The cell file of slot 0, if this cell has another slot."""
    has_host_files: bool = True
    """Whether the files of `sharing.host_files` are as wanted."""
    swap_mib: int | None = 0
    """The size of the cell's swap file, or 0 without one. None if it is off, not private, or not enabled at boot."""
    has_other_swap: bool = True
    own_swap_mib: int = 0
    """The host's swap space on disks, without the swap files of cells."""
    swap_obstacle: str = ""
    """Why the host should not get a new swap file that is optional; empty if it is suitable."""


class Copy(msgspec.Struct, frozen=True):
    """A file or directory of the workstation, and its place on a host."""

    source: str
    target: str
    mode: str
    digest: str = ""


class Package(msgspec.Struct, frozen=True):
    """A Debian package on the workstation."""

    path: str
    version: str
    build: str
    """Differs between packages with different content, even if their versions are equal."""
    architecture: str
    can_share_hosts: bool = True
    """Whether its units know slots, and its program the releases of cells."""


@dataclass(frozen=True, slots=True)
class Supplies:
    """What the workstation has for the hosts."""

    package: Package | None = None
    images: Mapping[str, Copy] = field(default_factory=dict)
    """Its catalog, by `NAME-DIGEST`."""
    chosen_images: Mapping[int, str] = field(default_factory=dict)
    """The `NAME-DIGEST` that the cell file selects for each server, if the catalog has one."""
    approvals: Sequence[Copy] = ()
    files: Sequence[Copy] = ()
    """The files that the cell file refers to with relative paths."""
    keys: Mapping[str, Sequence[Copy]] = field(default_factory=dict)
    """By host: the key files that it lacks, or has in an older version."""
    issues_keys: bool = False
    """Whether keys must be created or revoked first."""
    is_description_newer: bool = False
    """Whether `service.toml` was edited after its image was built."""
    second_images: Mapping[int, str] = field(default_factory=dict)
    """Like `chosen_images`, for `second_image`."""


@dataclass(frozen=True, slots=True)
class Survey:
    """The wanted and the observed state of a cell."""

    request: Request
    text: str
    config: Config
    """`text` as a host reads it."""
    hosts: Mapping[str, HostFacts]
    """By the `host` key of the cell file."""
    configs: Mapping[str, Config]
    """Each cell file in `hosts`, by its text. Files that cannot be read are left out."""

    @property
    def model(self) -> FaultModel:
        """What may be believed of the hosts."""
        return fault_model(self.config.cell)

    @property
    def names(self) -> HostNames:
        """The cell's paths and units."""
        return HostNames.of(self.config)

    @property
    def members(self) -> Sequence[MemberId]:
        """The members on hosts that could be inspected, witnesses first."""
        return [member for member, section in sections(self.config).items() if not self.hosts[section.host].error]

    @property
    def reachable(self) -> Mapping[str, HostFacts]:
        """The hosts that could be inspected."""
        return {name: host for name, host in self.hosts.items() if not host.error}

    @property
    def subject(self) -> MemberId | None:
        """The member to renew, replace, retire or start."""
        return next((one for one in sections(self.config) if member_name(one) == self.request.member), None)

    @property
    def verdict(self) -> Verdict:
        """With `pbft` and `rebft`: what `f + 1` servers confirm. No decision may read a server's status itself."""
        answers = {member.number: status for member in self.members if (status := self.of(member).status)}
        return judge_answers(self.config, answers, ())[0]

    @property
    def serving(self) -> Mapping[MemberId, Status]:
        """The status of each server that answers clients."""
        if not self.model.liars_max:
            answers = {member: self.status_of(member) for member in self.members if member.is_server}
            return {member: status for member, status in answers.items() if status.state in SERVES}
        verdict = self.verdict
        if verdict.facts is None or verdict.state not in SERVES:
            return {}
        return {
            MemberId.server(server): Status.of(state=verdict.state, is_leader=verdict.facts.leader == f"s{server}")
            for server in verdict.sound
        }

    def host_of(self, member: MemberId) -> str:
        """Return the host on which the cell file places `member`."""
        return sections(self.config)[member].host

    def of(self, member: MemberId) -> MemberFacts:
        """Return what was found of `member` on that host."""
        return self.hosts[self.host_of(member)].members.get(member_name(member), MemberFacts())

    def status_of(self, member: MemberId) -> Status:
        """Return what `member` says; `NO_STATUS` if it is silent, or may lie and has sent an invalid answer."""
        try:
            return Status.parse(self.of(member).status or {})
        except msgspec.ValidationError as error:
            if self.model.liars_max:
                return NO_STATUS
            raise DeployError(f"{member_name(member)} sent an invalid status: {error}", "see its log") from error

    def is_confirmed(self, by_host: Iterable[bool]) -> bool:
        """Return whether enough hosts state something: one, or `f + 1` if hosts may lie."""
        return sum(by_host) > self.model.liars_max

    def is_moved(self, member: MemberId) -> bool:
        """Return whether the installed cell files place `member` elsewhere."""
        installed = (self.configs[host.cell_text] for host in self.hosts.values() if host.cell_text in self.configs)
        places = (sections(config).get(member) for config in installed)
        return self.is_confirmed(place is not None and place.host != self.host_of(member) for place in places)

    def may_be_left_out(self, member: MemberId) -> bool:
        """Return whether a deployment can do without the host of `member`, as it must if that host lies."""
        request = self.request
        if not self.model.liars_max or request.action not in ("deploy", "replace") or request.discard_state:
            return False
        facts = self.verdict.facts
        is_member = facts is not None and str(member.number) in facts.weights
        return is_member and member != self.subject and not self.is_moved(member)

    @property
    def tolerates_missing_hosts(self) -> bool:
        """Whether at most `f` hosts are missing, all of which may be left out, and the others serve."""
        missing = [member for member in sections(self.config) if member not in self.members]
        return len(missing) <= self.config.cell.f and all(map(self.may_be_left_out, missing)) and bool(self.serving)

    def is_linked(self, member: MemberId) -> bool:
        """Return whether a serving server has a link to `member`."""
        return any(status.is_linked(member) for status in self.serving.values())

    def is_following(self, server: MemberId) -> bool:
        """With `pbft` and `rebft`: return whether the others confirm that `server` keeps up, wherever it runs."""
        answers = {member.number: status for member in self.members if (status := self.of(member).status)}
        return server.number in judge_answers(self.config, answers, [server.number])[0].sound

    def is_counted(self, member: MemberId) -> bool:
        """Return whether the cell may rely on `member`. It does unless the serving servers all say otherwise."""
        if not self.serving or member in self.serving:
            return True
        if not member.is_server:
            return self.is_linked(member)
        rows = [row for status in self.serving.values() for row in status.servers]
        return any(row.server == member.number and row.live for row in rows)
