"""Passes a server's results to its archive.

They are only this server's claim. The archiver stores what `f + 1` servers send byte for byte, so a record has nothing
that a passive server does not know.
"""

from collections.abc import Mapping

from exec_wrapper.protocol.wire import Executed
from replica_manager.byzantine.context import Context
from replica_manager.byzantine.journal import Entry
from replica_manager.protocol.archiving import UpdateSink
from replica_manager.protocol.requests import Outcome


class Archiving:
    """Adds the agreed time to each update, and marks the results that this server lacks."""

    def __init__(self, context: Context, sink: UpdateSink) -> None:
        self._context, self._sink = context, sink

    def on_answers(self, sequences: range, answers: Mapping[int, Executed | Outcome]) -> None:
        """Take the local domain's answers to confirmed operations. One that is missing was lost."""
        self._sink.skip_to(sequences.start - 1)
        for sequence in sequences:
            answer = answers.get(sequence)
            if answer is None:
                self._sink.skip_to(sequence)
            elif isinstance(answer, Executed) and answer.update:
                self._add(sequence, answer.update)
            else:
                self._sink.advance(sequence)

    def on_slot(self, entry: Entry) -> None:
        """Take a complete slot. It has its updates unless they came through `on_answers`."""
        self._sink.skip_to(entry.sequence if entry.updates is None else entry.first - 1)
        if entry.delivery.updates is None:
            for sequence, update in entry.updates or ():
                self._add(sequence, update)
        else:
            for copied in entry.delivery.updates:
                self._sink.add_update(*copied)
        self._sink.advance(entry.sequence)

    def _add(self, sequence: int, update: bytes) -> None:
        delivered = self._context.journal.entry_with(sequence)
        if delivered is None:  # It was settled after the log had passed its slot, so its time is unknown.
            self._sink.advance(sequence - 1)
            self._sink.skip_to(sequence)
            return
        # Each operation of a request has the next sequence number, and a time that is one microsecond later.
        accepted = next(request for request in reversed(delivered.requests) if request.sequence <= sequence)
        time_us = accepted.time_us + (sequence - accepted.sequence) + self._context.clock_offset_us
        self._sink.add_update(sequence, time_us, update)
