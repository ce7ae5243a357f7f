"""The situations that a campaign must reach. A checker proves nothing about a situation that never arises."""

import re
import zlib
from typing import TYPE_CHECKING, Any

from agreement.pbft.membership import client_name_of
from replica_manager.byzantine.messages import StateWantedFrom
from replica_manager.byzantine.output import NamedEvent

if TYPE_CHECKING:
    from tests.simulation.byzantine.cell import Cell

_BYTES = re.compile(r"""\bb(['"])(\\.|(?!\1).)*\1""")
_OF_EVENTS = {
    "view_began": "view change",
    "epoch_began": "handover",
    "slots_skipped": "skipped slots",
    "domain_gone": "domain reboot",
    "request_skipped": "skipped operation",
    "results_contradicted": "contradicted domain",
    "server_equivocated": "proof of equivocation",
    "server_misbehaved": "rejected message",
    "state_part_damaged": "rejected part",
    "domain_rewound": "rewind",
    "request_disputed": "disputed operation",
    "memory_lost": "noticed restored log",
    "read_outvoted": "outvoted read",
}
_CHANGES = ("added server", "removed server", "new key", "new weights", "new rules")
SITUATIONS = (
    *_OF_EVENTS.values(),
    "bound slot",
    "switch",
    "return",
    "applied update",
    "suspended domain",
    "state transfer",
    "state transfer at the limit",
    "named donors",
    "restart",
    "planned stop",
    "false announcement",
    "crash before sync",
    "power cut of all",
    "lost reply",
    "unordered read",
    "detached read",
    "outvoted reply",
    "replaced dissenter",
    "flood",
    "death of some domains",
    "slow supply",
    "large requests in a calm cell",
    "wiped server",
    "repaired intrusion",
    "intrusion after a round",
    "silence in a turn",
    "hidden rise of f",
    *_CHANGES,
)
CALM_AND_BUSY = {"adversary": "", "faults": (), "loss": 0, "spike": 0, "bytes_per_ms": 20, "has_small_buffers": False}
_INTRUDER = {"weights": (1, 1, 1, 1), "f": 1, "adversary": "", "faults": ("intruder",), "faults_ms": 4000}
_ROUNDS = _INTRUDER | {"has_rounds": True, "faults_ms": 8000, "think_ms": 300, "read_think_ms": 0}
RARE: dict[str, dict[str, Any]] = {
    "skipped operation": {"faults": ("lethal operation",)},
    "contradicted domain": {"adversary": "domain", "faults": ()},
    "detached read": {"read_think_ms": 20, "detached_share": 0.3},
    "outvoted read": {"adversary": "domain", "faults": (), "read_think_ms": 20},
    "rejected part": {"adversary": "mutator", "attacks": ("states",), "faults": ("recovery",) * 3},
    "state transfer at the limit": {"adversary": "silence", "faults": ("isolation", "wipe"), "checkpoint_slots": 2},
    "named donors": {"adversary": "", "faults": ("recovery",), "is_blocking": True},
    "false announcement": {"adversary": "mutator", "has_planned_stops": True},
    "lost reply": {"faults": ("power cut",), "has_small_buffers": True},
    "slow supply": {"adversary": "mutator", "attacks": ("slow slots",), "faults": ("isolation",)},
    "large requests in a calm cell": CALM_AND_BUSY | {"has_planned_stops": False, "read_think_ms": 0},
    "noticed restored log": CALM_AND_BUSY | {"faults": ("restored log",), "bytes_per_ms": 0, "faults_ms": 2000},
    "repaired intrusion": _INTRUDER,
    "stolen quorum": _INTRUDER,
    "intrusion after a round": _ROUNDS,
    "silence in a turn": _ROUNDS | {"faults": ("intruder", "restart", "isolation")},
    "hidden rise of f": {"weights": (1, 1, 1, 1), "f": 0, "adversary": "", "faults": ("rise of f",)},
    **{change: {"adversary": "", "faults": ("reconfiguration",) * 3} for change in _CHANGES},
}
"""The situations that a hundred seeds may miss, each with options that make it frequent."""
_STEERED = (*["noticed restored log"] * 2, *["large requests in a calm cell"] * 2, *["outvoted read"] * 5)
_STEERED += (*["intrusion after a round"] * 2, "silence in a turn")
"""Drawn options reach these in fewer than 1 % of the seeds, so the first seeds of every hundred aim at them."""


def campaign_steering(seed: int) -> dict[str, Any]:
    """Return the options that replace drawn ones in a campaign."""
    return RARE[_STEERED[seed % 100]] if seed % 100 < len(_STEERED) else {}


def describe(message: object) -> str:
    """Return a message for the trace, with its digests and signatures shortened."""
    return _BYTES.sub(
        lambda found: f"{zlib.crc32(found[0].encode()) % 65536:04x}" if "\\x" in found[0] else found[0], repr(message)
    )


def of_event(cell: Cell, server: int, event: NamedEvent) -> str:
    """Return the situation that a server's event shows, or an empty string."""
    if event.kind == "passive_set_changed":
        return "switch" if not event.data["passive"] else "return" if cell.situations["switch"] else ""
    if event.kind == "domain_replaced":
        requests = [one for batch in cell.order.batches[: event.data["slot"]][-1:] for one in batch.requests]
        is_ordered = any(request.client == client_name_of(server) for request in requests)
        if any(one.client == client_name_of(server) and StateWantedFrom.of(one.command) for one in requests):
            return "named donors"
        return "" if is_ordered else "state transfer at the limit"
    return _OF_EVENTS.get(event.kind, "")
