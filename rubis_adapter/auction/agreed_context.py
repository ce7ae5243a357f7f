"""A request's sequence number, time and random seed. They arrive in headers and are equal on all replicas."""

import re
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Final

SEQUENCE_HEADER: Final = "X-Spare-Sequence"
TIMESTAMP_HEADER: Final = "X-Spare-Timestamp-Us"
SEED_HEADER: Final = "X-Spare-Seed"
OMIT_UPDATE_HEADER: Final = "X-Spare-Omit-Update"
"""A request header. If present, with any value, no replica will apply the request's update."""
LANE_HEADER: Final = "X-Spare-Lane"
"""A request header with a lane number. The web server passes the request to that lane's worker; it must not write."""
UPDATE_HEADER: Final = "X-Spare-Update"
"""A reply header that tells the adapter whether an update follows.

`OUTCOME_UPDATE`: an update follows on the update manager's connection. `OUTCOME_UNCHANGED`: there is none.
`OUTCOME_FAILED`: the application cannot continue. `OUTCOME_DECLINED`: a request in a lane tried to write or could not
complete. If the header is missing, the web server itself replied.
"""

OUTCOME_UPDATE: Final = "1"
OUTCOME_UNCHANGED: Final = "0"
OUTCOME_FAILED: Final = "failed"
OUTCOME_DECLINED: Final = "declined"

_EPOCH: Final = datetime(1970, 1, 1)  # noqa: DTZ001 - the databases hold UTC without a zone
TIMESTAMP_US_MAX: Final = (datetime(9000, 1, 1) - _EPOCH) // timedelta(microseconds=1)  # noqa: DTZ001
"""The databases support years up to 9999. This limit leaves a margin for the end dates of auctions."""
_NUMBER: Final = re.compile(r"[0-9]{1,18}")
_SEED: Final = re.compile(r"[0-9a-f]{64}")


class MissingContext(Exception):
    """Raised when a request has no valid agreed context, which means that it did not come from the adapter."""


@dataclass(frozen=True)
class AgreedContext:
    """The only inputs that a page may use besides the request and the database."""

    sequence: int
    """The request's sequence number in the agreed log."""
    now: datetime
    """The agreed time as a naive UTC value, truncated to whole seconds."""
    seed: bytes
    """32 bytes, the only source of randomness."""
    wants_update: bool = True
    """Whether the request's changes must be read back and reported. Pages must not depend on it."""

    @property
    def reference(self) -> str:
        """An unpredictable receipt number for confirmation pages."""
        digits = self.seed[:6].hex().upper()
        return f"{digits[:4]}-{digits[4:8]}-{digits[8:]}"


def read_context(headers: Mapping[str, str]) -> AgreedContext:
    """Parse the agreed context from a request's headers.

    Raises:
      MissingContext: a header is missing or invalid.
    """
    sequence, timestamp_us = headers.get(SEQUENCE_HEADER, ""), headers.get(TIMESTAMP_HEADER, "")
    seed = headers.get(SEED_HEADER, "")
    if not _NUMBER.fullmatch(sequence) or not _NUMBER.fullmatch(timestamp_us) or not _SEED.fullmatch(seed):
        raise MissingContext("the request has no agreed context")
    if int(timestamp_us) > TIMESTAMP_US_MAX:
        raise MissingContext("the agreed time is later than the databases can hold")
    now = _EPOCH + timedelta(seconds=int(timestamp_us) // 1_000_000)
    return AgreedContext(int(sequence), now, bytes.fromhex(seed), OMIT_UPDATE_HEADER not in headers)
