"""The function that the domains run, and its adapter."""

import argparse
from collections.abc import Callable
from functools import partial
from pathlib import Path

from exec_wrapper.records import QUOTA_BYTES_DEFAULT, RecordAdapter, Rows, StoreFull
from exec_wrapper.service_adapter import RequestContext
from images.fabric_orderer import requests
from images.fabric_orderer.chain import Chain, Fields, Limits
from images.fabric_orderer.messages import Refused, Status
from images.fabric_orderer.requests import ITEMS_MAX, decode_request, encode_reply

_OPERATIONS: dict[bytes, tuple[Callable[..., Fields], int, int]] = {
    requests.JOIN: (Chain.join, 1, 1),
    requests.APPEND: (Chain.append, 2, 1 + ITEMS_MAX),
    requests.CUT: (Chain.cut, 1, 1),
    requests.SIGN: (Chain.sign, 3, 1 + 2 * ITEMS_MAX),
    requests.CONFIGURE: (Chain.configure, 2, 2),
    requests.CONFIRM: (Chain.confirm, 6, 6),
    requests.STATUS: (Chain.status, 1, 1),
    requests.BLOCK: (Chain.block, 2, 2),
}
"""Each with the least and the greatest number of its fields."""
_FULL = "the cell's store is full; its operator must raise the limit with `spare service quota`"


def handle(limits: Limits, request: bytes, context: RequestContext, rows: Rows) -> bytes:
    """Execute one request of a proxy, which may be faulty."""
    try:
        kind, anchor, fields = decode_request(request)
        operation, fewest, most = _OPERATIONS.get(kind, (Chain.join, 1, 0))
        if not fewest <= len(fields) <= most:
            raise Refused("the request is malformed")
        chain = Chain(rows, anchor.channel_id, context.timestamp_us, limits)
        if kind != requests.JOIN:
            chain.require(anchor)
        return encode_reply(operation(chain, *fields))
    except (Refused, StoreFull) as error:
        rows.discard()
        return encode_reply(error if isinstance(error, Refused) else Refused(_FULL, Status.SERVICE_UNAVAILABLE))


def open_adapter(directory: Path, quota_bytes: int, limits: Limits) -> RecordAdapter:
    """Open the service's store."""
    function = partial(handle, limits)
    return RecordAdapter(
        function, directory, service="fabric-orderer", read_prefixes=requests.READS, quota_bytes=quota_bytes
    )


def create_adapter(arguments: list[str]) -> RecordAdapter:
    """The wrapper's entry point."""
    parser = argparse.ArgumentParser(prog=__name__)
    parser.add_argument("--directory", type=Path, required=True, help="directory of the record store")
    parser.add_argument("--quota-bytes", type=int, default=QUOTA_BYTES_DEFAULT, help="capacity of a new store")
    options = parser.parse_args(arguments)
    return open_adapter(options.directory, options.quota_bytes, Limits())
