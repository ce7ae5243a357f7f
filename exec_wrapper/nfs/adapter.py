"""The adapter of the file service: `python3 -m exec_wrapper --link LINK exec_wrapper.nfs ARGUMENTS`."""

import argparse
import os
import re
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import cast

from exec_wrapper.adapters.outside.signatures import signature_check
from exec_wrapper.errors import UsageError
from exec_wrapper.nfs import layout
from exec_wrapper.nfs.server import Server
from exec_wrapper.protocol import checked_requests as checked
from exec_wrapper.protocol.buckets import ANSWERED, BUCKET_COUNT
from exec_wrapper.protocol.nfs.constants import DEFAULT_EXPORT, MOUNT_PATH_BYTES_MAX
from exec_wrapper.protocol.nfs.handles import bucket_of
from exec_wrapper.protocol.nfs.name_search import Entry, decode_search, encode_entry
from exec_wrapper.protocol.nfs.payloads import READ_PREFIX, REVISION, payload_decoder
from exec_wrapper.protocol.operator_requests import UNKNOWN_REQUEST
from exec_wrapper.records import RecordAdapter, Rows
from exec_wrapper.records.adapter import QUOTA_BYTES_DEFAULT
from exec_wrapper.records.encoding import QUOTA_BYTES_MAX, Row
from exec_wrapper.service_adapter import RequestContext

ENTRIES_MAX = 4096
"""A search examines this many entries per request, since clients wait. Replies depend on it, so it must not change."""


def create_adapter(arguments: list[str]) -> RecordAdapter:
    """Open the file service. Raises `UsageError` for an argument that it cannot work with."""
    parser = argparse.ArgumentParser(prog="exec_wrapper.nfs", description="Serve files with NFS version 3.")
    parser.add_argument("--directory", type=Path, required=True, help="directory of the record store")
    parser.add_argument("--front-key", type=Path, required=True, help="file with the public key of the proxy")
    parser.add_argument("--export", default=DEFAULT_EXPORT, help="path that clients mount (default: %(default)s)")
    parser.add_argument("--quota-bytes", type=int, default=QUOTA_BYTES_DEFAULT, help="capacity of a new store")
    parser.add_argument("--no-root-squash", action="store_true", help="do not treat a client's root as nobody")
    parser.add_argument("--revision", type=int, choices=range(1, REVISION + 1), default=1, help="equal in all replicas")
    options = parser.parse_args(arguments)
    export = os.fsencode(options.export)
    if not export.startswith(b"/") or len(export) > MOUNT_PATH_BYTES_MAX:
        raise UsageError(f"--export is {options.export!r}; give an absolute path of up to {MOUNT_PATH_BYTES_MAX} bytes")
    if not 0 < options.quota_bytes <= QUOTA_BYTES_MAX:
        raise UsageError(f"--quota-bytes is {options.quota_bytes}; give a number from 1 to {QUOTA_BYTES_MAX}")
    key = _read_key(options.front_key)
    server = partial(Server, export=export, squashes_root=not options.no_root_squash, revision=options.revision)
    return RecordAdapter(
        server(payload_decoder(signature_check([key]))).handle,
        options.directory,
        service=layout.SERVICE,
        state_format=layout.STATE_FORMAT,
        read_prefixes=(READ_PREFIX, checked.READ_PREFIX),
        quota_bytes=options.quota_bytes,
        is_labelled=True,
        handle_operator=partial(_answer_manager, server(payload_decoder(None)), bytes.fromhex(key)),
    )


def _read_key(path: Path) -> str:
    hint = "name a file with the public half of front_key, in 64 hexadecimal digits"
    try:
        key = path.read_bytes().strip()
    except OSError as error:
        raise UsageError(f"cannot read --front-key {path}: {error.strerror}; {hint}") from error
    if not re.fullmatch(rb"[0-9a-fA-F]{64}", key):
        raise UsageError(f"--front-key {path} holds no key; {hint}")
    return key.decode()


def _answer_manager(trusting: Server, key: bytes, payload: bytes, context: RequestContext, rows: Rows) -> bytes:
    """Answer a request that only a manager can submit. `trusting` asks for no signature (N1)."""
    if checked.is_checked_for(key, payload):
        call = cast(bytes, memoryview(payload)[checked.MARK_BYTES :])
        return bytes([ANSWERED]) + trusting.handle(call, context, rows)
    return checked.encode_key_reply(key) if payload == checked.KEY_QUESTION else search_name(payload, context, rows)


def search_name(payload: bytes, context: RequestContext, rows: Rows) -> bytes:
    """Answer the operator's search for a name of an inode; see `protocol.nfs.name_search`."""
    search = decode_search(payload)
    return UNKNOWN_REQUEST if search is None else encode_entry(_search(rows, *search))


def _search(rows: Rows, number: int, start: Entry) -> Entry:
    """Return the entry that names the inode, or a nameless one at which to go on, or an empty one at the end."""
    for count, (key, value) in enumerate(_candidates(rows, number, start)):
        found, name = layout.decode_cookie_row(value)
        if found == number or count == ENTRIES_MAX:
            _, directory, cookie = layout.split_key(key)
            return Entry(directory, layout.decode_number(cookie), name if found == number else b"")
    return Entry()


def _candidates(rows: Rows, number: int, start: Entry) -> Iterator[Row]:
    """Yield the directory entries that may name the inode, from `start` on. A directory's name is in its parent."""
    value = rows.get(layout.inode_key(number))
    if value is None:
        return
    parent = layout.decode_inode(number, value).parent
    if parent:
        yield from rows.scan(*layout.cookie_range(parent, start.cookie if start.directory == parent else 0))
        return
    # The file's own bucket comes first. It has the name, unless the file was moved.
    buckets = [bucket_of(number + step) for step in range(BUCKET_COUNT)]
    first_key = layout.cookie_key(start.directory, start.cookie) if start.directory else b""
    for bucket in buckets[buckets.index(bucket_of(start.directory or number)) :]:
        prefix = bytes([bucket]) + layout.COOKIE
        yield from rows.scan(first_key or prefix, prefix + b"\xff")
        first_key = b""
