"""Derives the rules of a membership from the cell's configuration."""

from agreement.pbft.membership import Rules
from replica_manager.config.byzantine_rules import REQUEST_BYTES_LIMIT
from replica_manager.config.schema import Config
from replica_manager.intake.forwarding import ADDED_BYTES_MAX


def rules_of(config: Config) -> Rules:
    """Return the settings of the file on which all servers must agree."""
    forwarded = ADDED_BYTES_MAX if config.http.forwarded_headers else 0
    return Rules(
        checkpoint_slots=config.byzantine.checkpoint_slots,
        request_bytes_max=min(config.limits.request_bytes_max, REQUEST_BYTES_LIMIT) + forwarded,
        max_clock_skew_ms=config.cell.max_clock_skew_ms,
        has_passive_servers=config.cell.mode == "rebft",
    )
