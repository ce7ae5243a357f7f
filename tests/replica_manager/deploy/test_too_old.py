"""A running cell is upgraded only from the previous release."""

import pytest

from agreement.identifiers import MemberId
from replica_manager.deploy.errors import DeployError
from replica_manager.deploy.too_old import require_recent_package, require_upgradable
from replica_manager.protocol.status import Status
from replica_manager.system.release import release


def server(release: str = "0.5.0", version: int | None = 6, *, is_serving: bool = True) -> Status:
    versions = {} if version is None else {"version": {"cell": version}}
    return Status.parse({"release": release, "takes_commands": is_serving} | versions)


def check(*statuses: Status, has_unsigned_keys: bool = False) -> None:
    require_upgradable({MemberId.server(number): one for number, one in enumerate(statuses)}, lambda: has_unsigned_keys)


@pytest.mark.parametrize(
    "statuses",
    [
        pytest.param([], id="stopped"),
        pytest.param([server(), server()], id="the previous release"),
        pytest.param([server(), server(release())], id="half upgraded"),
        pytest.param([server("0.10.0", 9)], id="a later release"),
        pytest.param([server(version=None)], id="pbft"),
        pytest.param([server(version=1, is_serving=False)], id="replaying its log"),
        pytest.param([server(release(), 1)], id="about to reach the floor"),
    ],
)
def test_these_cells_are_accepted(statuses: list[Status]) -> None:
    check(*statuses)


@pytest.mark.parametrize(("old", "named"), [("0.4.0", "release 0.4.0"), ("", "an unknown release")])
def test_one_member_before_the_previous_release_is_enough_for_a_refusal(old: str, named: str) -> None:
    with pytest.raises(DeployError, match=f"server 1 runs {named}") as refusal:
        check(server(), server(old, is_serving=False))
    assert "with release 0.5.0 first" in refusal.value.hint


def test_the_previous_release_must_have_reached_its_protocol_version() -> None:
    with pytest.raises(DeployError, match="uses protocol version 5") as refusal:
        check(server(version=5), server(version=5))
    assert "remove `max_protocol_version`" in refusal.value.hint


def test_no_package_before_the_previous_release_is_installed() -> None:
    for version in ("0.5.0", "0.6.0~~dev0", "1.0"):
        require_recent_package("spare.deb", version)
    with pytest.raises(DeployError, match=r"has release 0\.4\.0"):
        require_recent_package("spare.deb", "0.4.0")


def test_unsigned_keys_prevent_only_an_upgrade() -> None:
    """A stored cell with such keys must run with this release, so that its operator can refresh them."""
    check(server(release(), None), has_unsigned_keys=True)
    with pytest.raises(DeployError, match="has not signed") as refusal:
        check(server(version=None), has_unsigned_keys=True)
    assert "spare keys refresh s0" in refusal.value.hint
