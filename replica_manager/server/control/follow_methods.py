"""The control methods through which the follower and `spare standby` reach a primary's server."""

from collections.abc import Callable

import msgspec

from replica_manager.protocol.archiving import Digest
from replica_manager.protocol.following import Assurance, Progress, Question, Text
from replica_manager.server.control.control_socket import Handler, checked_parameters
from replica_manager.server.storage.standby_source import StandbySource


class _Order(msgspec.Struct):
    history: Digest
    name: Text = ""
    drains: bool = False
    is_creating: bool = False


def follow_handlers(source: StandbySource, is_serving: Callable[[], bool]) -> dict[str, Handler]:
    """Return the methods by name."""

    def order(parameters: object) -> _Order:
        return checked_parameters(parameters, _Order, "the standby is invalid")

    return {
        "follow_attach": lambda given: source.attach(order(given).history, order(given).name),
        "follow_creating": lambda given: source.note_creating(order(given).is_creating),
        "follow_detach": lambda given: source.detach(order(given).history),
        "follow_retire": lambda given: source.retire(
            order(given).history, is_retired=True, drains=order(given).drains, name=order(given).name
        ),
        "follow_resume": lambda given: source.retire(order(given).history, is_retired=False),
        "follow_assure": lambda given: source.assure(checked_parameters(given, Assurance, "follow_assure")),
        "follow_check": lambda given: source.check(checked_parameters(given, Question, "follow_check"), is_serving()),
        "follow_poll": lambda given: source.poll(checked_parameters(given, Question, "follow_poll")),
        "follow_report": lambda given: source.report(checked_parameters(given, Progress, "follow_report")),
    }
