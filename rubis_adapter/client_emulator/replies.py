"""Classifies replies as successes or failures.

Source: the original emulator's markers for a failure and for an empty result.
"""

import re
from dataclasses import dataclass
from enum import StrEnum
from typing import Final

from rubis_adapter.client_emulator.interactions import Interaction, page_mark
from rubis_adapter.reply_reader import Reply

SORRY: Final = b"Sorry"
ERROR: Final = b"ERROR"
DETAIL_CHARACTERS_MAX: Final = 160


class Failure(StrEnum):
    """Why a request failed."""

    CONNECT = "connect"
    """No connection could be opened."""
    CONNECTION_LOST = "connection_lost"
    """The connection closed before the first byte of the reply."""
    TRUNCATED = "truncated"
    """The connection closed in the middle of the reply."""
    TIMEOUT = "timeout"
    """The reply was not complete within the timeout."""
    MALFORMED = "malformed"
    """The data is not an HTTP/1.1 reply with a Content-Length."""
    STATUS = "status"
    """The status is neither 2xx nor 3xx."""
    ERROR_PAGE = "error_page"
    """The page contains `ERROR`."""
    MARK_MISSING = "mark_missing"
    """The page is not the one that was requested."""


@dataclass(frozen=True, slots=True)
class FailedRequest:
    """A request without a usable reply. `detail` appears in the report."""

    failure: Failure
    detail: str


def judge(interaction: Interaction, reply: Reply) -> FailedRequest | None:
    """Return why `reply` is a failure for `interaction`, or None. An empty result counts as a success."""
    if not 200 <= reply.status < 400:
        return FailedRequest(Failure.STATUS, f"status {reply.status}")
    if ERROR in reply.body:
        return FailedRequest(Failure.ERROR_PAGE, _around_error(reply.body))
    if page_mark(interaction) not in reply.body:
        return FailedRequest(Failure.MARK_MISSING, f"status {reply.status}, {len(reply.body)} bytes")
    return None


def found_nothing(reply: Reply) -> bool:
    """Return whether the page reports an empty result, which makes the user go back."""
    return SORRY in reply.body


def _around_error(body: bytes) -> str:
    start = body.index(ERROR)
    text = body[start : start + 4 * DETAIL_CHARACTERS_MAX].decode("utf-8", "replace")
    return " ".join(re.sub(r"<[^>]*>?", " ", text).split())[:DETAIL_CHARACTERS_MAX]
