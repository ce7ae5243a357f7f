"""The command line of the file service: `python3 -m exec_wrapper --link LINK exec_wrapper.nfs ARGUMENTS`."""

import argparse
import os
import re
from pathlib import Path
from typing import List

from exec_wrapper.adapters.outside.signatures import signature_check
from exec_wrapper.errors import UsageError
from exec_wrapper.nfs import layout
from exec_wrapper.nfs.names import search_name
from exec_wrapper.nfs.server import Server
from exec_wrapper.protocol.nfs.constants import DEFAULT_EXPORT, MOUNT_PATH_BYTES_MAX
from exec_wrapper.protocol.nfs.payloads import READ_PREFIX, REVISION, payload_decoder
from exec_wrapper.records import RecordAdapter
from exec_wrapper.records.adapter import QUOTA_BYTES_DEFAULT
from exec_wrapper.records.encoding import QUOTA_BYTES_MAX


def create_adapter(arguments: List[str]) -> RecordAdapter:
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
    decode = payload_decoder(signature_check([_read_key(options.front_key)]))
    return RecordAdapter(
        Server(decode, export, squashes_root=not options.no_root_squash, revision=options.revision).handle,
        options.directory,
        service=layout.SERVICE,
        state_format=layout.STATE_FORMAT,
        read_prefixes=(READ_PREFIX,),
        quota_bytes=options.quota_bytes,
        is_labelled=True,
        handle_operator=search_name,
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
