"""A standby may be created while a restore of its primary waits for an answer."""

from pathlib import Path
from unittest.mock import Mock

import pytest

from replica_manager.config.loader import load
from replica_manager.deploy.interface import Options
from replica_manager.deploy.machine import implementation
from replica_manager.records.standby_pair import Records, StandbyError
from replica_manager.records.state_files.fitting import ImportedState
from replica_manager.state.standby import roles
from tests.replica_manager.fake_cell import FILE


def test_the_cell_is_not_stopped_for_a_restore_that_is_refused(tmp_path: Path, monkeypatch) -> None:
    (file := tmp_path / "spare.toml").write_text(FILE)
    config, stop = load(file), Mock()
    machine = implementation.OneMachine(config, Mock(dry_run=False, checked_config=lambda: config), Options())
    monkeypatch.setattr(machine, "replaces_state", lambda fresh: True)
    monkeypatch.setattr(implementation, "check_start", Mock())
    monkeypatch.setattr(implementation, "stop_locked", stop)
    monkeypatch.setattr(implementation, "start_locked", Mock())

    def answer(_steps: list[str]) -> bool:
        pair = Mock(phase="following", is_promoted=False, is_chosen=False, primary_id="")
        monkeypatch.setattr(roles, "records_of", lambda _: Records(pair, None))
        return True

    with pytest.raises(StandbyError, match="could not follow"):
        machine.replace_state(ImportedState(tmp_path / "backup", "00"), answer, fresh=True)
    stop.assert_not_called()
