"""Limits the memory for one domain's answers, which the manager must keep until their requests are stable.

A faulty domain can answer immediately, with frames of 16 MiB, while the other domains are busy with a slow request.
Without these limits it could exhaust the manager's memory before any vote proved it faulty.

Source: docs/threat-model.md.
"""

from replica_manager.core.execution.errors import FeedMisuse
from replica_manager.protocol.large_values import LARGE_BYTES
from replica_manager.protocol.reasons import ANSWERS_TOO_LARGE

ANSWER_BYTES_MAX = 64 * 1024 * 1024
"""With this many bytes of undecided answers, a domain receives no more requests until other domains have voted."""
ANSWER_BYTES_LIMIT = 4 * ANSWER_BYTES_MAX
"""Above this the domain is retired: its answers to the requests already sent were far larger than expected."""
SPOOLED_BYTES_LIMIT = 4 * 1024 * 1024 * 1024
"""The same limit for large answers, which wait in files. Clients may request many downloads at once."""
ANSWER_BYTES_FREE = 1024
"""Answers up to this size are not counted: `open_requests_max` of them take only a few MiB."""
FORGETTING = 0.9
"""Decay factor of the expected answer size, applied with each counted answer."""


class OpenAnswers:
    """The sizes of one domain's answers to requests that are not yet stable."""

    def __init__(self) -> None:
        self._bytes: dict[int, int] = {}
        self.byte_count = 0
        self._spooled_bytes = 0
        self.usual_bytes = 0.0
        """The expected size of an answer; 0 until one has been counted."""

    def has_room(self, in_flight: int) -> bool:
        """Whether another request may be sent while `in_flight` requests are unanswered."""
        return self.byte_count + in_flight * self.usual_bytes < ANSWER_BYTES_MAX

    def keep(self, sequence: int, byte_count: int) -> None:
        """Count the answer to `sequence`, which has to be kept.

        Raises:
            FeedMisuse: the domain's undecided answers exceed a hard limit.
        """
        self.usual_bytes = max(byte_count, FORGETTING * self.usual_bytes)
        self._bytes[sequence] = byte_count
        self.byte_count += byte_count
        self._spooled_bytes += byte_count if byte_count > LARGE_BYTES else 0
        if self.byte_count - self._spooled_bytes > ANSWER_BYTES_LIMIT or self._spooled_bytes > SPOOLED_BYTES_LIMIT:
            raise FeedMisuse(ANSWERS_TOO_LARGE.format(count=self.byte_count))

    def settle(self, sequence: int) -> None:
        """Stop counting the answer to `sequence`. Does nothing if none is counted."""
        byte_count = self._bytes.pop(sequence, 0)
        self.byte_count -= byte_count
        self._spooled_bytes -= byte_count if byte_count > LARGE_BYTES else 0
