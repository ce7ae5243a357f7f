"""Invariants of one core that are too costly to assert in a server. The ids are those of docs/internals/rules.md."""

from agreement.pbft import records
from agreement.pbft.messages import Kind
from replica_manager.byzantine.core import ByzantineCore
from replica_manager.protocol.identifiers import generation_of
from tests.simulation.cell.rules import require
from tests.simulation.fake_storage import FakeStableStorage


def check_invariants(name: str, core: ByzantineCore, storage: FakeStableStorage) -> None:
    """Check an honest server just after its output has been written."""
    _check_slots(name, core)
    _check_log(name, core, records.read(storage.scan(records.PREFIX, records.PREFIX_END)))
    _check_execution(name, core)


def _check_slots(name: str, core: ByzantineCore) -> None:
    context = core.replica.context
    window = range(context.stable_slot + 1, context.stable_slot + 3 * context.membership.rules.checkpoint_slots + 1)
    for number, slot in core.replica._slots.known.items():
        where = f"{name}, slot {number}"
        require(number in window, "P8: votes are kept only near the window", where)
        views = [one.view for one in (slot.accepted, slot.prepared) if one is not None]
        require(max(views, default=0) <= context.view, "P5: a server votes only in a view that it has entered", where)
        for kind, certificate in ((Kind.PREPARE, slot.prepared), (Kind.COMMIT, slot.decided)):
            is_valid = certificate is None or (certificate.slot == number and context.is_certified(kind, certificate))
            require(is_valid, "P3: a certificate has the valid signatures of a quorum", where)
    is_valid = context.stable is None or context.is_certified(Kind.CHECKPOINT, context.stable)
    require(is_valid, "P8: a stable checkpoint has the valid signatures of a quorum", name)


def _check_log(name: str, core: ByzantineCore, stored: records.Stored) -> None:
    """A restart from the written records would find the same view, votes and slots."""
    context, slots = core.replica.context, core.replica._slots.known
    position = stored.position and (stored.position.view, stored.position.wanted_view, stored.position.stable)
    require(position == (context.view, context.wanted_view, context.stable), "P4: the view is in the log", name)
    accepted = {number: slot.accepted for number, slot in slots.items() if slot.accepted}
    prepared = {number: slot.prepared for number, slot in slots.items() if slot.prepared}
    require((stored.acceptances, stored.prepared) == (accepted, prepared), "P4: every vote is in the log", name)
    delivered = range(context.history.base.slot + 1, context.delivered_slot + 1)
    require(list(stored.logged) == list(delivered), "X1: the log has every slot after its base", name)


def _check_execution(name: str, core: ByzantineCore) -> None:
    context, journal, domains = core.replica.context, core.context.journal, core._domains
    require(context.history.base.slot <= context.stable_slot, "X7: the log is cut only at a stable checkpoint", name)
    require(context.executed_slot <= journal.end.slot, "X1: only a slot in the journal counts as executed", name)
    require(domains.disks.serving not in dict(domains.disks.others), "X6: the serving disk is not discarded", name)
    if domains.fresh is not None:
        is_recorded = generation_of(domains.fresh.domain) in dict(domains.disks.others)
        require(is_recorded, "X6: a restart discards a domain that does not serve yet", name)
