"""Completes a copy of a domain's journal with the updates that its server's agreement log has settled since.

A domain of release 0.2.0 keeps no copy of its live stores, and syncs its journal only now and then. In a cell with
best-effort determinism, the log holds every later update. Other cells have only requests in their logs.
"""

import shutil
from contextlib import closing
from pathlib import Path

from agreement.errors import StorageError
from agreement.interface import scan_log, writes_to_decide_votes
from exec_wrapper.adapters.stores.journal import Journal
from exec_wrapper.service_adapter import SequencedUpdate
from replica_manager.admin.fault_model import fault_model
from replica_manager.config.paths import CellPaths
from replica_manager.config.schema import Config
from replica_manager.core.cell.copies import copies
from replica_manager.core.cell.effects import RequestDecided
from replica_manager.core.cell.entries import Settle
from replica_manager.core.cell.state import CellState
from replica_manager.core.cell.transitions.apply import apply
from replica_manager.protocol.identifiers import DomainId, server_of
from replica_manager.server.ordering.paxos import decided_entries
from replica_manager.server.settings import core_settings
from replica_manager.server.storage.clean_stop import LOG
from replica_manager.server.storage.member_log import open_log
from replica_manager.server.storage.stored_state import read_checkpoint


def complete_journal(config: Config, domain: DomainId, journal: Journal, scratch: Path) -> bool:
    """Append the updates that the server has voted for, if its log reaches back to the journal. It works on a copy.

    Return False if the log shows that the domain does not hold the state. A domain that never loaded a snapshot has
    the journal of its image, to which the updates do not belong.

    Raises:
        StorageError, LookupError, OSError: the log cannot be read.
    """
    if not fault_model(config.cell).has_cell_state:
        return True
    server = int(server_of(domain))
    for file in CellPaths.of(config).state("server", server).glob(f"{LOG}*"):
        shutil.copy(file, scratch)
    log = open_log(scratch, "none", accepts_loss=True)
    if isinstance(log, str):
        raise StorageError(log)
    with closing(log):
        log.write(writes_to_decide_votes(scan_log(log)))
        settings = core_settings(config, server)
        mode = settings.mode
        cell = read_checkpoint(log) or CellState(
            mode.f, settings.client_table_entries_max, settings.clock_start_us, mode.name, mode.determinism
        )
        first = cell.sequence + 1
        effects = (
            effect
            for delivery in decided_entries(config, log)
            if delivery.sequence > cell.sequence
            for effect in apply(cell, delivery.sequence, delivery.entry)
        )
        decisions = [effect.decision for effect in effects if isinstance(effect, RequestDecided)]
    if domain not in {*cell.revival.ended, *(record.domain for record in copies(cell))}:
        return False
    settled = [one for one in decisions if isinstance(one, Settle) and one.update and one.sequence >= journal.cursor]
    if settled and first <= journal.cursor:
        journal.append((SequencedUpdate(one.sequence, one.update) for one in settled), settled[-1].sequence + 1)
    return True
