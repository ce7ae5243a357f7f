"""Creates a server's Paxos node. The rest of the server uses it only through `agreement.interface`."""

import random
from collections.abc import Callable, Sequence

from agreement.identifiers import Identity, MemberId
from agreement.interface import AgreementNode, log_owner, scan_log
from agreement.output import Delivery
from agreement.paxos.node import Node
from agreement.storage import StableStorage
from replica_manager.config.schema import Config
from replica_manager.protocol.large_values import NewBuffer
from replica_manager.protocol.member_state import MemberState
from replica_manager.server.lifecycle import StartOptions
from replica_manager.server.ordering.settings import agreement_settings, first_members
from replica_manager.server.settings import lower_timestamp
from replica_manager.server.storage.startup import ServerLog
from replica_manager.server.storage.stored_state import read_log
from replica_manager.system.clock import monotonic_ms


def make_node(
    config: Config,
    own: MemberId,
    log: ServerLog,
    options: StartOptions,
    wall_us: Callable[[], int],
    new_buffer: NewBuffer,
) -> AgreementNode:
    """Return the node of server `own`: bootstrapped, recovered from `log`, or a new incarnation without state."""
    settings, members = agreement_settings(config), first_members(config)
    skew_us = config.cell.max_clock_skew_ms * 1000

    def admit(payload: bytes) -> bytes:
        return lower_timestamp(payload, wall_us(), skew_us)

    if log.member_state is MemberState.SERVING:
        return Node.bootstrap(Identity(own, 1), settings, members, random.Random(), monotonic_ms(), admit)
    known = log.start.identity
    if known is not None:
        content = read_log(log.storage, new_buffer())
        return Node.recovered(
            known, settings, members, content, random.Random(), monotonic_ms(), admit, options.vouched
        )
    incarnation = max(wall_us(), options.former_incarnation + 1)
    return Node.without_state(Identity(own, incarnation), settings, members, random.Random(), monotonic_ms(), admit)


def decided_entries(config: Config, storage: StableStorage) -> Sequence[Delivery]:
    """Return the entries that a stored log knows to be decided, without writing to it or asking a peer."""
    owner = log_owner(storage)
    if owner is None:
        return ()
    settings, members = agreement_settings(config), first_members(config)
    return Node.recovered(owner, settings, members, scan_log(storage), random.Random(), 0).take_output().deliveries
