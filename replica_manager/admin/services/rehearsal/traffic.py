"""The traffic sources that the command line selects: a recording, a HAR file, clients and a crawl, in this order."""

from collections.abc import Sequence
from pathlib import Path

from replica_manager.admin.services.errors import ServiceError
from replica_manager.admin.services.rehearsal.browser import Browser, crawl
from replica_manager.admin.services.rehearsal.findings import Cause
from replica_manager.admin.services.rehearsal.har import read_har, replay_har
from replica_manager.admin.services.rehearsal.listener import listen_at, serve
from replica_manager.admin.services.rehearsal.messages import request_line, split_reply
from replica_manager.admin.services.rehearsal.runner import Rehearsal
from replica_manager.protocol.addresses import Address
from replica_manager.records.recording.file import Recording
from replica_manager.records.recording.format import MalformedRecording


class Traffic:
    """The traffic of one rehearsal. Files are read immediately, so that a bad one is reported before an image build."""

    def __init__(
        self,
        recording: Path | None = None,
        har: Path | None = None,
        crawl_count: int = 0,
        paths: Sequence[str] = (),
        listen: Address | None = None,
    ) -> None:
        """`paths` are additional starting points for the crawl.

        Raises:
            ServiceError: the recording or the HAR file is invalid, or the address is in use.
        """
        self._recording = None if recording is None else _read_recording(recording)
        self._har = [] if har is None else read_har(har)
        self._crawl_count = crawl_count
        self._paths = paths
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
            with rehearsal.comparing_live():
                rehearsal.tell(f"use the service at http://{self._address.text}/, then press Ctrl-C")
                serve(self._listener, rehearsal.send)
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
    mismatches = []
    for request in recording.requests():
        status = split_reply(rehearsal.send(request.payload, request.timestamp_us, request.seed)).status
        recorded = split_reply(request.reply).status
        if status != recorded:
            mismatches.append(f"{request_line(request.payload)}: {status} instead of {recorded}")
    return mismatches
