"""Faults that are planted one at a time, to show that random seeds and the rules find them.

Those of a replica are planted in the model. Each has the topics that lead to it, and the text of its violation.
"""

from replica_manager.proxy.postgresql import deadlocks, routing
from replica_manager.proxy.postgresql.clean_up import CleanUp
from replica_manager.proxy.postgresql.phases import Known
from replica_manager.proxy.postgresql.rounds import Rounds
from replica_manager.proxy.postgresql.session import Session
from replica_manager.proxy.postgresql.table_locks import TableLocks
from replica_manager.proxy.postgresql.transaction import Transaction
from tests.agreement.pbft.removed_rules import Removal, edit
from tests.simulation.sql import model_sql


def _returning(owner: object, name: str, result: object) -> Removal:
    def constant(*_arguments, **_options) -> object:
        return result

    is_property = isinstance(getattr(owner, name), property)
    return lambda patch: patch.setattr(owner, name, property(constant) if is_property else constant)


_ONLY_OUTPUT = edit(model_sql.Transaction._run, " + repr(hidden).encode()", "")
REMOVALS: dict[str, tuple[Removal, list[str], str]] = {
    "replay-changes-copy": (_ONLY_OUTPUT, ["copies", "the turn"], "the copy changed"),
    "replay-changes-payload": (_ONLY_OUTPUT, ["payloads", "the turn"], "the notify changed"),
    "replay-changes-cursor": (_returning(Known, "can_replay", True), ["cursors", "the turn"], "the cursor changed"),
    "replay-draws-again": (
        edit(Transaction.release, "reserves=transcript.writes", "reserves=False"),
        ["sequences"],
        "40001 without a cause",
    ),
    "holder-is-not-told": (
        _returning(Transaction, "has_lost_locks", False),
        ["row locks", "unordered cursors"],
        "two holders",
    ),
    "table-lock-is-forgotten": (_returning(TableLocks, "take", None), ["table locks"], "two holders"),
    "truncate-passes-reader": (_returning(TableLocks, "take", None), ["truncation"], "TRUNCATE has passed"),
    "exception-keeps-lock": (edit(Session._record, '"xact_locks" in facts', "False"), ["exceptions"], "nobody holds"),
    "snapshot-is-not-kept": (
        edit(model_sql.Transaction._run, '"is_strict": self._is_strict', '"is_strict": False'),
        ["levels"],
        "has left its snapshot",
    ),
    "bystanders-are-lost": (
        edit(Rounds._send, '"lost" in reply.facts', "False"),
        ["row locks", "unordered cursors"],
        "40001 without a cause",
    ),
    "migration-ends-its-holder": (_returning(routing.Demand, "_mode_for_proxy", 0), ["migrations"], "ended with 25P03"),
    "disconnect-keeps-turn": (
        edit(
            Session.close, "self._end_transaction()", "asyncio.get_running_loop().call_later(9, self._end_transaction)"
        ),
        ["disconnects"],
        "has waited",
    ),
    "clean-up-ends-holder": (edit(CleanUp._await_gap, "take_when_free", "take"), ["temporary tables"], "with 25P03"),
    "clean-up-drops-open-schema": (_returning(CleanUp, "_is_in_use", False), ["temporary tables"], "with 57P01"),
    "clean-up-never-runs": (_returning(CleanUp, "add", None), ["temporary tables"], "schema is left"),
    "deadlock-never-ends": (_returning(deadlocks, "find_cycle", []), ["advisory locks", "levels"], "statements hang"),
    "deferrable-hangs": (
        edit(
            model_sql.Transaction._admit,
            "for lock in locks:",
            'for lock in locks:\n        place.busy_s += 600 * ("DEFERRABLE" in self.mode)',
        ),
        ["deferrable"],
        "statements hang",
    ),
}
