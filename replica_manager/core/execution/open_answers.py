"""What one domain has answered and no vote has settled: its manager has to hold replies and updates until then.

A domain may answer at once while the others are busy with a slow request, and with frames of 16 MiB; without bounds it
would fill its manager's memory before any vote can convict it.

Source: design "Fault model and promises", 3 (containment).
"""

from replica_manager.core.execution.errors import FeedMisuse
from replica_manager.protocol.large_values import LARGE_BYTES
from replica_manager.protocol.reasons import ANSWERS_TOO_LARGE

ANSWER_BYTES_MAX = 64 * 1024 * 1024
"""With so many bytes open, the domain is handed no further request until others have voted."""
ANSWER_BYTES_LIMIT = 4 * ANSWER_BYTES_MAX
"""Above that the domain is given up: what it had been handed already was answered with far more than usual."""
SPOOLED_BYTES_LIMIT = 4 * 1024 * 1024 * 1024
"""The same for large answers, which wait in files: clients may ask for many downloads at once."""
ANSWER_BYTES_FREE = 1024
"""So small an answer is not counted: `open_requests_max` of them are a few MiB."""
FORGETTING = 0.9
"""What a large answer counts, with each one after it, for how large the next ones may be."""


class OpenAnswers:
    """Sizes of one domain's answers to open numbers."""

    def __init__(self) -> None:
        """Nothing is answered."""
        self._bytes: dict[int, int] = {}
        self.byte_count = 0
        self._spooled_bytes = 0
        self.usual_bytes = 0.0
        """How large an answer is expected to be; 0: none has been counted yet."""

    def has_room(self, in_flight: int) -> bool:
        """Whether another request may be handed while `in_flight` are not answered yet."""
        return self.byte_count + in_flight * self.usual_bytes < ANSWER_BYTES_MAX

    def keep(self, sequence: int, byte_count: int) -> None:
        """The answer to `sequence` has to be held.

        Raises:
            FeedMisuse: it is too much.
        """
        self.usual_bytes = max(byte_count, FORGETTING * self.usual_bytes)
        self._bytes[sequence] = byte_count
        self.byte_count += byte_count
        self._spooled_bytes += byte_count if byte_count > LARGE_BYTES else 0
        if self.byte_count - self._spooled_bytes > ANSWER_BYTES_LIMIT or self._spooled_bytes > SPOOLED_BYTES_LIMIT:
            raise FeedMisuse(ANSWERS_TOO_LARGE.format(count=self.byte_count))

    def settle(self, sequence: int) -> None:
        """The number is decided; repeated, or for another domain's number, this changes nothing."""
        byte_count = self._bytes.pop(sequence, 0)
        self.byte_count -= byte_count
        self._spooled_bytes -= byte_count if byte_count > LARGE_BYTES else 0
