"""The traffic sources that the command line selects: a recording, a HAR file, clients and a crawl, in this order."""

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from pathlib import Path

from exec_wrapper.protocol.outside_messages import MESSAGE_START, read_status
from exec_wrapper.protocol.streams import decode_visit, decode_visited
from replica_manager.protocol.addresses import Address
from replica_manager.records.recording.file import Recording
from replica_manager.records.recording.format import MalformedRecording, RecordedRequest
from replica_manager.services.errors import ServiceError
from replica_manager.services.rehearsal.browser import Browser, crawl
from replica_manager.services.rehearsal.findings import Cause
from replica_manager.services.rehearsal.har import read_har, replay_har
from replica_manager.services.rehearsal.listening import listen_at, serve
from replica_manager.services.rehearsal.messages import request_line, split_reply
from replica_manager.services.rehearsal.runner import Rehearsal
from replica_manager.services.rehearsal.streamed_replies import RepeatedReplies


class Traffic:
    """The traffic of one rehearsal. Files are read immediately, so that a bad one is reported before an image build."""

    def __init__(
        self,
        recording: Path | None = None,
        har: Path | None = None,
        crawl_count: int = 0,
        paths: Sequence[str] = (),
        listen: Address | None = None,
        listening: Callable[[], AbstractContextManager[object]] = nullcontext,
    ) -> None:
        """`paths` are additional starting points for the crawl. `listening` encloses the wait for clients.

        Raises:
            ServiceError: the recording or the HAR file is invalid, or the address is in use.
        """
        self._recording = None if recording is None else _read_recording(recording)
        self._har = [] if har is None else read_har(har)
        self._crawl_count = crawl_count
        self._paths, self._listening = paths, listening
        self._address, self._listener = listen, None if listen is None else listen_at(listen)

    def __call__(self, rehearsal: Rehearsal) -> None:
        """Send the requests. The crawl continues the session of the HAR file, and also starts from its pages."""
        browser = Browser(rehearsal.send, rehearsal.description)
        mismatches = [] if self._recording is None else _replay_recording(rehearsal, self._recording)
        mismatches += replay_har(browser, self._har) if self._har else []
        if mismatches:
            evidence = f"{len(mismatches)} HTTP statuses differ from the recorded ones; the first is {mismatches[0]}"
            rehearsal.warn(Cause.COVERAGE, evidence)
        if self._address is not None and self._listener is not None:
            with rehearsal.comparing_live(), self._listening():
                invitation = f"use the service at http://{self._address.text}/, then press Ctrl-C"
                serve(self._listener, rehearsal, partial(rehearsal.tell, invitation))
                rehearsal.tell("comparing your requests on further instances; Ctrl-C stops early, with a report")
        warm_up = [request.path for request in rehearsal.description.warm_up]
        crawl(browser, [*self._paths, "/", *warm_up, *browser.visited], self._crawl_count)


def _read_recording(path: Path) -> Recording:
    hint = "A cell writes recordings into the directory that `[service] record` names."
    try:
        recording = Recording(path)
    except MalformedRecording as error:
        raise ServiceError(f"{path} cannot be replayed: {error}.", hint) from error
    if not recording.request_count:
        raise ServiceError(f"{path} has no request.", hint)
    return recording


def _replay_recording(rehearsal: Rehearsal, recording: Recording) -> list[str]:
    """Send the requests with their recorded times and seeds, so that recorded sessions stay valid."""
    mismatches, replies, lines = [], RepeatedReplies(), {}
    for request in recording.requests():
        if request.payload.startswith(MESSAGE_START):  # The rehearsal has a gateway of its own.
            continue
        payload, lines[request.sequence] = as_executed(request), request_line(request.payload)
        reply = rehearsal.send(payload, request.timestamp_us, request.seed)
        for sequence, old, new in replies.take(request.sequence, payload, request.reply, reply):
            recorded, status = split_reply(old).status, split_reply(new).status
            if status != recorded and read_status(old) is None:
                mismatches.append(f"{lines[sequence]}: {status} instead of {recorded}")
    return mismatches


def as_executed(request: RecordedRequest) -> bytes:
    """Remove the input that a hold has kept out of a visit. The next visit has it again."""
    visit = decode_visit(request.payload)
    if visit and (visited := decode_visited(request.reply)) and not visited.has_taken_input:
        return visit._replace(events=b"").encode()
    return request.payload
