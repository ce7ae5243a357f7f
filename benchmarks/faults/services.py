"""The services of `spare bench faults`: their images, their writes, and their fault commands. Pure."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Literal

from benchmarks.chaos.auction_load import COMMENT_PAGE
from benchmarks.chaos.auction_tokens import DATA_SET
from benchmarks.chaos.cell_under_test import FAULTY_VARIANT
from benchmarks.harness.cell import DATA_SET_START_US, KEY_VALUE_PROGRAM, MeasuredService
from exec_wrapper.examples.key_value_commands import OK, encode_set
from images.fault_orders import FaultOrder, http_form, http_read, key_value_read, treacherous_command

ServiceName = Literal["key-value", "rubis"]
KEYS = 64
VALUE_BYTES = 100
FAULTY_COMMAND = (*treacherous_command(*KEY_VALUE_PROGRAM),)


@dataclass(frozen=True)
class FaultService:
    """A service that can misbehave on command."""

    name: ServiceName
    image: str
    """The fault-injecting variant of the image."""
    settings: str
    """Additional lines for `[service]`."""
    write: Callable[[int], bytes]
    """Returns the write request with the given number."""
    fault_request: Callable[[FaultOrder], bytes]
    """Returns a read-only request that carries a fault command to the active domains."""
    is_right: Callable[[bytes], bool]
    """Returns whether a reply to `write` is correct."""

    @property
    def measured(self) -> MeasuredService:
        """What the domains of a cell run. Child processes always run the key-value service."""
        return MeasuredService("framed", FAULTY_COMMAND, self.image, self.settings, injects_faults=True)


def _set(number: int) -> bytes:
    return encode_set(b"key %d" % (number % KEYS), b"%0*d" % (VALUE_BYTES, number))


def _comment(number: int) -> bytes:
    """Store a comment and change its subject's rating, which updates two tables in one transaction."""
    form = {"itemId": 1000, "to": 1 + number % DATA_SET.users, "from": 2, "rating": 5}
    return http_form(COMMENT_PAGE, {**form, "comment": f"{number:0{VALUE_BYTES}d}"}, "order")


def _is_page(reply: bytes) -> bool:
    return reply.startswith(b"HTTP/1.1 200 ")


SERVICES: Mapping[ServiceName, FaultService] = {
    "key-value": FaultService("key-value", FAULTY_VARIANT["key-value"], "", _set, key_value_read, OK.__eq__),
    "rubis": FaultService(
        "rubis", FAULTY_VARIANT["rubis"], f"clock_start_us = {DATA_SET_START_US}\n", _comment, http_read, _is_page
    ),
}
