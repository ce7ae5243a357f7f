"""Derives default size limits from `request_bytes_max`, and validates that setting."""

import msgspec

from replica_manager.config.findings import Report
from replica_manager.config.schema import Config
from replica_manager.protocol.large_values import UNFRAGMENTED_BYTES_MAX
from replica_manager.protocol.version import FRAGMENTS_SINCE

MIB = 1024 * 1024
REQUEST_BYTES_LIMIT = 256 * MIB
"""Upper bound of `request_bytes_max`.

A checkpoint of the cell state may contain one incomplete request per server, and a domain holds a request in memory.
"""


def derive_sizes(config: Config, report: Report) -> Config:
    """Return `config` with every size limit that the file omits raised enough for the largest request."""

    def at_least(section: str, key: str, needed: int) -> int:
        value: int = getattr(getattr(config, section), key)
        return value if report.is_given((section, key)) else max(value, needed)

    request = config.limits.request_bytes_max
    # The update of an upload is as large as the upload, and the reply may repeat it.
    frame = at_least("limits", "frame_bytes_max", 2 * request + MIB)
    limits = msgspec.structs.replace(
        config.limits,
        frame_bytes_max=frame,
        lag_bytes_max=at_least("limits", "lag_bytes_max", 8 * frame),
        spool_bytes_max=at_least("limits", "spool_bytes_max", 8 * frame),
    )
    buffer = at_least("updates", "buffer_bytes_max", 4 * frame)
    updates = msgspec.structs.replace(config.updates, buffer_bytes_max=buffer)
    return msgspec.structs.replace(config, limits=limits, updates=updates)


def check_request_size(config: Config, report: Report) -> None:
    """Report a `request_bytes_max` that another limit makes unusable."""
    limits, path = config.limits, ("limits", "request_bytes_max")
    size, unfragmented = limits.request_bytes_max, UNFRAGMENTED_BYTES_MAX
    if size > REQUEST_BYTES_LIMIT:
        report.error(path, f"{size} bytes exceeds the maximum request size", f"set it to at most {REQUEST_BYTES_LIMIT}")
    elif size > limits.spool_bytes_max:
        message = f"{size} bytes do not fit into spool_bytes_max = {limits.spool_bytes_max}"
        report.error(
            path, message, "raise that limit, or remove it to use the default", uses=(("limits", "spool_bytes_max"),)
        )
    elif size > unfragmented and config.cell.speak_at_most < FRAGMENTS_SINCE and report.is_given(path):
        key = report.spelling("cell", "speak_at_most")
        message = f"requests above {unfragmented} bytes are refused while {key} = {config.cell.speak_at_most}"
        report.warning(path, message, f"they need protocol version {FRAGMENTS_SINCE}")
