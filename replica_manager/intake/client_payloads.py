"""Keeps framed clients from sending the generic adapter's operator requests.  Pure.

A cell that listens for HTTP needs no such filter: it orders only HTTP requests, and an operator request is not one.
"""

from exec_wrapper.adapters.operator_requests import PREFIX
from replica_manager.intake.port import IntakePort
from replica_manager.protocol.requests import Outcome, ReplySink, Submission


class ClientPayloads:
    """Lets every payload through except an operator request; an `IntakePort` before another one."""

    def __init__(self, port: IntakePort) -> None:
        """Stand before `port`."""
        self._port = port
        self.open_client = port.open_client
        self.forget = port.forget

    def submit(self, sink: ReplySink, submission: Submission) -> None:
        """See `IntakePort.submit`."""
        if submission.payload[: len(PREFIX)] == PREFIX:
            sink.replied(submission.client, submission.number, Outcome.MALFORMED, b"")
        else:
            self._port.submit(sink, submission)
