"""One operation runs at a time, and every one ends with a result."""

import threading

import pytest

from replica_manager.admin.commands import Interrupted
from replica_manager.api.operations import Busy, Operations, Outcome, Report
from replica_manager.deploy.machine.cell import wait_until
from replica_manager.protocol.control_errors import ControlTimeout, RequestRefused


def wait_for_end(operations: Operations) -> None:
    wait_until(lambda: operations.recent()[0].state != "running", "the operation ends")


def test_a_second_operation_is_refused_while_the_first_runs() -> None:
    operations, release = Operations(), threading.Event()
    operations.start("First", lambda _: (release.wait(), [("renewed", "all")]), "")
    with pytest.raises(Busy, match="First"):
        operations.start("Second", lambda _: (True, []), "")
    release.set()
    wait_for_end(operations)
    assert [(one.state, one.result[0].text) for one in operations.recent()] == [("succeeded", "all")]


@pytest.mark.parametrize(
    ("error", "state", "first_line"),
    [
        (RequestRefused("refused", "not now"), "refused", "not now"),
        (ControlTimeout("too slow"), "failed", "too slow"),
        (Interrupted("the cell is down"), "interrupted", "the cell is down"),
        (KeyError("a bug"), "failed", "internal error"),
    ],
)
def test_an_error_ends_the_operation(error: Exception, state: str, first_line: str) -> None:
    def fail(_report: Report) -> Outcome:
        raise error

    operations = Operations()
    operations.start("Drill", fail, "")
    wait_for_end(operations)
    assert operations.recent()[0].state == state
    assert operations.recent()[0].result[0].text.startswith(first_line)
