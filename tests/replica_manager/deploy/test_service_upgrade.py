"""An upgrade loses no acknowledged write, wherever it is interrupted."""

import contextlib
import itertools
from pathlib import Path
from unittest.mock import Mock

import pytest

from replica_manager.admin.cell_view import CellView
from replica_manager.config.loader import load
from replica_manager.config.paths import upgrade_record
from replica_manager.deploy import service_upgrade
from replica_manager.deploy.errors import DeployError
from replica_manager.deploy.service_upgrade import Upgrade, begin, cancel, complete, unfinished_upgrade
from replica_manager.protocol.control_errors import ControlUnavailable
from replica_manager.protocol.control_methods import Call
from replica_manager.records.state_files.fitting import ImportedState
from replica_manager.server.intake_pause import IntakePause
from tests.replica_manager.deploy.hosts.fake_hosts import TEXT, FakeHosts


class Cell:
    """Two servers with real pauses. Before each step, a client writes, and the workstation may lose its network."""

    def __init__(self, directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        directory.mkdir()
        (directory / "spare.toml").write_text(TEXT)
        self.config, self._marks = load(directory / "spare.toml"), [directory / "s0", directory / "s1"]
        self.state: list[object] = []
        self.acknowledged: list[object] = []
        self.steps_left = 1000
        self._files: dict[str, list[object]] = {}
        self.report = print
        monkeypatch.setattr(service_upgrade, "look", lambda config: CellView(config, {}, {}))
        monkeypatch.setattr(service_upgrade, "ask_all", self._ask_one_by_one)

    def upgrade(self) -> None:
        found = unfinished_upgrade(self.config) or begin(self.config, self._migrate, print)
        complete(self, found)

    def step(self) -> None:
        if not all(self._server(number).is_paused for number in (0, 1)):
            self.state.append(len(self.acknowledged))
            self.acknowledged.append(len(self.acknowledged))
        self.steps_left -= 1
        if self.steps_left < 0:
            raise ControlUnavailable("the network is down")

    def _server(self, number: int) -> IntakePause:
        """Return the pause of a server that has just restarted."""
        return IntakePause(int, str, self._marks[number])

    def _ask_one_by_one(self, _config: object, call: Call, **_limits: float) -> tuple[dict, dict]:
        answers, errors = {}, {}
        for server in (0, 1):
            try:
                self.step()
                answer = self._answer(self._server(server), call)
                self.step()
                answers[server] = answer
            except ControlUnavailable as error:
                errors[server] = error
        return answers, errors

    def _answer(self, pause: IntakePause, call: Call) -> object:
        handler = {"keep_pause": pause.keep, "end_pause": pause.end}.get(call.name)
        return handler and handler(**call.parameters)

    def _migrate(self, pause_id: str) -> Upgrade:
        self._files[pause_id] = [*self.state, "migrated"]
        self.step()
        return Upgrade(pause_id, "new", "old", "before", pause_id, "digest")

    def confirm_front(self) -> bool:
        return True

    def replace_state(self, imported: ImportedState, _prepare_stop: object, *, fresh: bool, pause_id: str) -> None:
        hosts = FakeHosts()
        hosts.deploy()
        for number, mark in enumerate(self._marks):
            hosts.change_member("ab"[number], f"server-{number}", pause_id=mark.read_text() if mark.exists() else "")
        assert hosts.plan(discard_state=fresh, pause_id=pause_id).bootstrap
        for state in ([], self._files[imported.path.name]):
            self.step()
            self.state = list(state)
        self.step()


@pytest.mark.slow
def test_a_repeated_upgrade_keeps_every_acknowledged_write(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for steps in itertools.count():
        cell = Cell(tmp_path / str(steps), monkeypatch)
        cell.steps_left = steps
        with contextlib.suppress(DeployError, ControlUnavailable):
            cell.upgrade()
            break
        cell.steps_left = 1000
        cell.step()
        cell.upgrade()
        count = len(cell.acknowledged)
        cell.step()
        assert (len(cell.acknowledged), unfinished_upgrade(cell.config)) == (count + 1, None)
        cell.state.remove("migrated")
        assert cell.state == cell.acknowledged
    assert steps > 12


def test_a_migrated_state_is_refused_once_the_pause_has_ended(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    cell = Cell(tmp_path / "cell", monkeypatch)
    cell.steps_left = 9
    with pytest.raises(ControlUnavailable):
        cell.upgrade()
    cell.steps_left, record = 1000, upgrade_record(cell.config)
    outdated = record.read_bytes()
    assert (cancel(cell.config), cancel(cell.config)) == (True, False)
    record.write_bytes(outdated)
    with pytest.raises(DeployError, match="server 0 is no longer paused"):
        cell.upgrade()
    assert cell.state == cell.acknowledged


def test_the_pause_ends_if_the_upgrade_cannot_be_recorded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    cell = Cell(tmp_path / "cell", monkeypatch)
    monkeypatch.setattr(service_upgrade, "replace_file", Mock(side_effect=OSError("the disk is full")))
    with pytest.raises(OSError, match="full"):
        cell.upgrade()
    count = len(cell.acknowledged)
    cell.step()
    assert len(cell.acknowledged) == count + 1
