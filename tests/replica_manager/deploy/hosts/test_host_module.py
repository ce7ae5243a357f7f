"""The role's module restarts a member without harm to the cell."""

import contextlib
import inspect
import signal
from collections.abc import Callable
from pathlib import Path
from unittest.mock import Mock

import pytest

from agreement.identifiers import MemberId
from replica_manager.config.paths import CellPaths
from replica_manager.deploy.hosts.facts import Request
from replica_manager.deploy.hosts.layout import layout_of
from replica_manager.protocol.health import OF_BACKGROUND_WORK
from replica_manager.protocol.reasons import BOOT_FAILED
from tests.operations.conftest import make_cell as make_cell
from tests.operations.live_cell import LiveCell
from tests.replica_manager.deploy.hosts.fake_hosts import TEXT, config_of
from tests.replica_manager.deploy.hosts.role_modules import load_module


def test_a_deployment_does_not_wait_for_the_end_of_lost_writes() -> None:
    module = load_module("spare_status")
    assert set(module.OF_BACKGROUND_WORK) == OF_BACKGROUND_WORK

    def gap(*kinds: str) -> str:
        conditions = [{"kind": kind, "effect": "degraded", "text": kind} for kind in kinds]
        module.ask = lambda *_: {"result": {"server": 0, "state": "degraded", "f": 1, "conditions": conditions}}
        return str(module.gap_of(module.ask_status("socket"), "serving"))

    assert gap("writes_lost", "writes_refused") == ""
    assert gap("replica_missing", "writes_lost") == "is degraded: replica_missing"


def test_the_role_restarts_no_member_while_a_server_objects() -> None:
    gap_of, status = load_module("spare_status").gap_of, {"server": 0, "state": "serving"}
    assert gap_of(status | {"stop_obstacles": ["it is busy"]}, "whole") == "reports that it is busy"
    assert gap_of(status | {"stop_obstacles": ["it is busy"]}, "serving") == ""
    assert gap_of(status | {"stop_obstacles": []}, "whole") == ""
    assert gap_of(status, "whole") == "reports that its release is too old"


@pytest.mark.parametrize("action", ["stop", "remove"])
def test_a_copied_directory_cannot_end_the_front_of_the_original(tmp_path: Path, action: str) -> None:
    module = load_module("spare_gateway")
    module.CELLS = tmp_path
    (tmp_path / "shop/gateway").mkdir(parents=True)
    (tmp_path / "shop/gateway/cell.toml").write_text(TEXT)
    own = config_of(TEXT).server[0].private_address
    layout = {"action": action, "cell": "shop", "server_addresses": ["staging:7800"]}
    with pytest.raises(module.Failure, match=f"another cell named shop, with servers at {own}"):
        module.inspect_gateway(layout, [])
    module.require_own_gateway(layout | {"server_addresses": [own, "replacement:7800"]})


@pytest.mark.parametrize("exit_code", [0, 100])
@pytest.mark.parametrize(
    ("version", "state", "is_disabled"), [("", "inactive", True), ("2.6", "inactive", False), ("", "active", False)]
)
def test_only_an_haproxy_that_the_role_installs_is_disabled(
    version: str, state: str, is_disabled: bool, exit_code: int
) -> None:
    module = load_module("spare_supplies")
    module.installed, module.unit_state = lambda _: version, lambda _: {"ActiveState": state}
    module.run = inspect.getmodule(module.require).run = Mock(return_value=Mock(returncode=exit_code, stdout=""))
    with pytest.raises(module.Failure) if exit_code else contextlib.nullcontext():
        module.apt_install(["haproxy", "curl"], may_downgrade=False)
    assert (module.run.call_args.args == ("systemctl", "disable", "--now", "haproxy.service")) == is_disabled


def test_a_wait_says_why_domains_cannot_boot() -> None:
    module = load_module("spare_status")
    events = [{"kind": "domain_gone", "data": {"reason": BOOT_FAILED.format(text="no memory.")}}] * 2
    module.ask = lambda _, method, **__: {"result": events if method == "events" else {"state": "restarting"}}
    module.ATTEMPT_S, layout = -1, layout_of(config_of(TEXT), Request(""), "a")
    assert module.wait(layout, [], "serving")["progress"] == "server 0 is restarting; domains cannot boot: no memory"
    events.append({"kind": "domain_ready", "data": {}})
    assert module.wait(layout, [], "serving")["progress"] == "server 0 is restarting"


@pytest.mark.long
def test_without_witnesses_a_restarting_server_is_not_fenced(make_cell: Callable[..., LiveCell]) -> None:
    module = load_module("spare_members")
    cell = make_cell(witnesses=0, cell='restart = "never"')
    cell.ok("cell", "up")
    process = cell.record("server 0")

    def stop(*_: object, **__: object) -> None:
        if process.is_alive:
            cell.kill("server 0", number=signal.SIGTERM)
        cell.wait("the exit", lambda: not process.is_alive)
        assert cell.put_and_get().endswith(b"1")

    module.unit_state = lambda _: {"MainPID": str(int(process.is_alive))}
    module.stop, module.start = stop, lambda *_: cell.ok("server", "join", "0")
    text = TEXT.partition("[[witness]]")[0].replace("[cell]", '[cell]\nwitnesses = 0\nfencing = "off"')
    layout = layout_of(config_of(text), Request(""), "a")
    layout["members"]["server-0"]["socket"] = str(CellPaths.of(cell.config).member_socket(MemberId.server(0)))
    module.restart(layout, ["server-0"])
    cell.wait_whole()
    assert cell.events("fencing_began") == []
