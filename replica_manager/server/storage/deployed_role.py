"""Keeps the server of a standby from starting with the files of another cell (rule Y12).

The host's records may have missed the promotion, so they must also admit every state that stems from the standby.
"""

from replica_manager.config.paths import CellPaths
from replica_manager.config.schema import Config
from replica_manager.records.standby_pair import StandbyError, deployed_records, role_file
from replica_manager.server.storage.clean_stop import LOG
from replica_manager.system.durable_files import replace_file
lazy from agreement.pbft.membership import Pairing

ORIGIN_FILE = "promoted-from"


def note_origin(config: Config, server: int, history: str) -> None:
    """In the default mode, note that the server's next log stems from this pair's promotion. Raises `OSError`."""
    replace_file(CellPaths.of(config).state("server", server) / ORIGIN_FILE, history.encode())


def require_promoted(config: Config, server: int) -> None:
    """In the default mode, raise `StandbyError` unless the server may start its manager."""
    if pair := deployed_records(config).following.followed:
        directory = CellPaths.of(config).state("server", server)
        if not (directory / LOG).exists():  # It can get a state only from servers that have passed this check.
            directory.mkdir(0o700, parents=True, exist_ok=True)
            note_origin(config, server, pair.history)
        file = directory / ORIGIN_FILE
        _require_origin(config, file.read_text(errors="replace") if file.exists() else "")


def require_source(config: Config, first: Pairing) -> None:
    """With `pbft` and `rebft`, raise `StandbyError` if the first membership contradicts the host's records."""
    _require_origin(config, first.source.start.chain.hex() if first.source else "")


def _require_origin(config: Config, history: str) -> None:
    if (pair := deployed_records(config).following.followed) and pair.history != history:
        file = role_file(config.cell.name, config.path)
        raise StandbyError(
            f"cell {pair.standby} is the standby of {pair.primary} according to {file}, but its files are not",
            "detach the standby and create it again; if it was promoted or detached, run `spare deploy` for it",
        )
