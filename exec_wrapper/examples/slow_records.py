"""A labelled service on the record store whose writes are slow on purpose. It shows what selective execution gains.

A key's bucket is its first byte modulo 64. Numbers are stored as decimal text, and a missing key counts as 0.
The functions that encode a request append its label. Their argument `buckets` widens it.
"""

import argparse
import re
import time
from functools import partial
from pathlib import Path

from exec_wrapper.errors import UsageError
from exec_wrapper.protocol.buckets import BUCKET_COUNT, encode_label
from exec_wrapper.records import QUOTA_BYTES_DEFAULT, RecordAdapter, Rows
from exec_wrapper.service_adapter import RequestContext

GET, SET, ADD, TRANSFER = b"G", b"S", b"A", b"T"
OK, INSUFFICIENT, MALFORMED, NOT_A_NUMBER = b"ok", b"insufficient", b"error: malformed request", b"error: not a number"
KEY_BYTES_MAX = 255
WRITE_MS_MAX = 60_000

_NUMBER = re.compile(rb"-?[0-9]{1,30}")


def encode_get(key: bytes, buckets: int = 0) -> bytes:
    """The reply is the value, or empty."""
    return _encode(GET, key, b"", buckets)


def encode_set(key: bytes, value: bytes, buckets: int = 0) -> bytes:
    """The reply is `OK`."""
    return _encode(SET, key, value, buckets)


def encode_add(key: bytes, amount: int, buckets: int = 0) -> bytes:
    """The reply is the new number."""
    return _encode(ADD, key, b"%d" % amount, buckets)


def encode_transfer(source: bytes, target: bytes, amount: int, buckets: int = 0) -> bytes:
    """The reply is `OK` or `INSUFFICIENT`. The home is the bucket of `source`."""
    return _encode(TRANSFER, source, b"%d %s" % (amount, target), buckets | 1 << _bucket(target))


def handle(write_ms: float, request: bytes, context: RequestContext, rows: Rows) -> bytes:
    """Answer `kind (1) | key size (1) | key | argument`."""
    kind = request[:1]
    if kind not in (GET, SET, ADD, TRANSFER) or len(request) < 2 or len(request) < 2 + request[1]:
        return MALFORMED
    key, argument = request[2 : 2 + request[1]], request[2 + request[1] :]
    if kind == GET:
        return rows.get(key) or b""
    if write_ms:
        time.sleep(write_ms / 1000)
    if kind == SET:
        rows.put(key, argument)
        return OK
    try:
        return _add(rows, key, _number(argument)) if kind == ADD else _transfer(rows, key, argument)
    except ValueError:
        rows.discard()
        return NOT_A_NUMBER


def create_adapter(arguments: list[str]) -> RecordAdapter:
    """Open the service. Raises `UsageError` for an argument that it cannot work with."""
    parser = argparse.ArgumentParser(prog="exec_wrapper.examples.slow_records")
    parser.add_argument("--directory", type=Path, required=True, help="directory of the record store")
    parser.add_argument("--write-ms", type=float, default=0, help="how long each write waits (default: 0)")
    parser.add_argument("--quota-bytes", type=int, default=QUOTA_BYTES_DEFAULT, help="capacity of a new store")
    options = parser.parse_args(arguments)
    if not 0 <= options.write_ms <= WRITE_MS_MAX:
        raise UsageError(f"--write-ms is {options.write_ms:g}; give a number from 0 to {WRITE_MS_MAX}")
    return RecordAdapter(
        partial(handle, options.write_ms),
        options.directory,
        service="slow-records",
        read_prefixes=(GET,),
        quota_bytes=options.quota_bytes,
        is_labelled=True,
    )


def _transfer(rows: Rows, source: bytes, argument: bytes) -> bytes:
    digits, _, target = argument.partition(b" ")
    amount = _number(digits)
    if amount < 0:
        return MALFORMED
    if _number(rows.get(source) or b"0") < amount:
        return INSUFFICIENT
    _add(rows, source, -amount)
    _add(rows, target, amount)
    return OK


def _add(rows: Rows, key: bytes, amount: int) -> bytes:
    value = b"%d" % (_number(rows.get(key) or b"0") + amount)
    rows.put(key, value)
    return value


def _number(text: bytes) -> int:
    """What `int` accepts differs between versions of Python."""
    if not _NUMBER.fullmatch(text):
        raise ValueError("not a number")
    return int(text)


def _encode(kind: bytes, key: bytes, argument: bytes, buckets: int) -> bytes:
    home = _bucket(key)
    return kind + bytes([len(key)]) + key + argument + encode_label(home, buckets | 1 << home)


def _bucket(key: bytes) -> int:
    if not 1 <= len(key) <= KEY_BYTES_MAX:
        raise ValueError(f"a key must have 1 to {KEY_BYTES_MAX} bytes, not {len(key)}")
    return key[0] % BUCKET_COUNT
