"""The `read_log` method: returns a piece of one of the member's own log files, for commands on other machines."""

import os
from collections.abc import Callable
from typing import Any

from agreement.identifiers import MemberId
from replica_manager.config.paths import CellPaths
from replica_manager.protocol.control_errors import RequestRefused

PIECE_BYTES_MAX = 256 * 1024


def read_log_handler(paths: CellPaths, member: MemberId) -> Callable[[dict[str, Any]], dict[str, Any] | None]:
    """Return the handler for the files of `member`. A request selects one by `name`, and can never name a path."""
    events = paths.event_file if member.is_server else paths.witness_event_file
    audit, head = paths.audit_files(member)
    files = {"events": events(member.number), "audit": audit, "audit_head": head}

    def handle(parameters: dict[str, Any]) -> dict[str, Any] | None:
        """Return `data` from `offset`, which counts from the end if negative; None if the file does not exist."""
        name, offset = str(parameters.get("name")), parameters.get("offset", 0)
        if name not in files or not isinstance(offset, int):
            raise RequestRefused("bad_request", f"read_log needs an offset and one of the names {', '.join(files)}")
        try:
            with files[name].open("rb") as file:
                size = os.fstat(file.fileno()).st_size
                start = file.seek(max(0, size + offset) if offset < 0 else min(offset, size))
                return {"offset": start, "size": size, "data": file.read(PIECE_BYTES_MAX)}
        except FileNotFoundError:
            return None

    return handle
