"""The settings of `ByzantineCore`: those on which all servers must agree, and the local ones."""

from collections.abc import Sequence
from dataclasses import dataclass

import msgspec

from agreement.pbft.context import Settings as AgreementSettings
from agreement.pbft.membership import OPERATOR, Membership, Value
from agreement.pbft.messages import Handover
from exec_wrapper.protocol.operator_requests import PREFIX
from replica_manager.intake.http_head import HeadLimits
from replica_manager.intake.http_payloads import is_one_request
from replica_manager.protocol.control_errors import ControlError


class Application(Value, frozen=True):
    """The settings that decide execution. They are `Rules.application` of epoch 0, and never change."""

    is_http: bool = False
    """Whether each operation must be exactly one HTTP request within the three limits below."""
    is_best_effort: bool = False
    clock_start_us: int = 0
    """The service's time at the first operation; 0 for the agreed wall-clock time."""
    frame_bytes_max: int = 16 * 1024 * 1024
    state_part_bytes_max: int = 256 * 1024
    """These two go into the wrapper's `Hello`. They decide which reply is too large, and where a snapshot is split."""
    head_bytes_max: int = 32 * 1024
    header_lines_max: int = 1000
    target_bytes_max: int = 16 * 1024

    def encode(self) -> bytes:
        """Return the value for `Rules.application`."""
        return msgspec.msgpack.encode(self)

    def is_well_formed(self, client: str, payload: bytes) -> bool:
        """Return whether a client may send this to the service: one HTTP request, or anything but an operator's."""
        if client == OPERATOR:
            return True
        if not self.is_http:
            return not payload.startswith(PREFIX)
        limits = HeadLimits(self.head_bytes_max, self.header_lines_max, self.target_bytes_max)
        return is_one_request(payload, len(payload), limits)

    @classmethod
    def of(cls, membership: Membership) -> Application:
        """Return the settings in a membership; the defaults if it has none. Raises `ControlError` if damaged."""
        data = membership.rules.application
        try:
            return msgspec.msgpack.decode(data, type=cls) if data else cls()
        except (msgspec.DecodeError, UnicodeDecodeError) as error:
            hint = "copy membership.json again from where the cell's keys were created"
            raise ControlError(f"the settings in the cell's membership are damaged: {error}", hint) from error


@dataclass(frozen=True, slots=True)
class Settings:
    """The local settings. Servers may differ in them. Most have the name of their configuration key."""

    agreement: AgreementSettings
    is_founder: bool
    """Whether a clean domain has the state with which the cell began. It matters only while the log has no record of a
    domain. A server that joins or was wiped is no founder, and gets its state by transfer."""
    refresh_updates_max: int = 100
    refresh_bytes_max: int = 4 * 1024 * 1024
    buffer_bytes_max: int = 256 * 1024 * 1024
    """A passive server signs no checkpoint while its domain lacks more updates than this."""
    reply_bytes_max: int = 64 * 1024 * 1024
    """The size of the reply cache."""
    execution_limit_ms: int = 120_000
    """A domain that owes an answer and is silent for this long is stopped."""
    state_ms: int = 120_000
    """A state transfer without progress ends after this time, and an unused snapshot is deleted."""
    skips_automatically: bool = True
    """Whether an operation that stops the domains of a quorum is skipped without the operator's consent."""
    recovery_interval_ms: int = 0
    recovery_updates: int = 0
    """Each server replaces its domain once per interval, and once per this many updates. 0 disables a trigger."""
    update_delay_ms: int = 50
    """For how long updates are collected, so that a passive server wakes and writes once for many slots."""
    dissent_interval_ms: int = 600_000
    """The least time between two replacements of a suspected or outvoted domain. A client may cause them."""
    trust: Sequence[Handover] = ()
    """What the key directory says about the epochs after the first."""
    accepts_loss: bool = False
    """Whether the operator lets this server vote with a log whose end may be missing."""
    doubted_keys: frozenset[bytes] = frozenset()
    """The keys that this server had at any start with `accepts_loss`. The log may lack some of their votes."""
    has_reads: bool = False
    """Whether the server offers unordered reads, if its domain supports them."""
    is_selective: bool = False
    """Whether the server leaves operations to their maintainers, if its domain and those servers support that."""
    is_tentative: bool = False
    """Whether the server tries prepared batches and replies early, if its domain supports that."""
