"""Refuses to upgrade a running cell whose members could not work together with those of this release. Pure.

A release joins the members of the previous release only. A stopped cell needs no check: every release opens its data.
"""

import re
from collections.abc import Callable, Mapping

from agreement.identifiers import MemberId
from replica_manager.deploy.errors import DeployError
from replica_manager.protocol.identifiers import member_name
from replica_manager.protocol.status import Status
from replica_manager.protocol.version import FLOOR_VERSION, PREVIOUS_RELEASE
from replica_manager.system.release import release

_OR_STOP = "or stop the cell with `spare deploy --stop`, and then deploy"


def release_numbers(version: str) -> list[int]:
    """Return the leading numbers of a release's version, so that a pre-release counts as its release."""
    found = re.match(r"[0-9]{1,9}(\.[0-9]{1,9})+", version)
    return [int(part) for part in found[0].split(".")] if found else []


def require_recent_package(path: str, version: str) -> None:
    """Refuse to install a release whose members this one could not operate. Raises `DeployError`."""
    if release_numbers(version) < release_numbers(PREVIOUS_RELEASE):
        message = f"{path} has release {version}, but this release can deploy none before {PREVIOUS_RELEASE}"
        raise DeployError(message, "name a newer package with --package")


def require_upgradable(statuses: Mapping[MemberId, Status], has_unsigned_keys: Callable[[], bool]) -> None:
    """Check the running members of a cell before a deployment changes anything.

    Args:
        statuses: the answers of the members that have given one.
        has_unsigned_keys: returns whether the operator's signature is missing from the newest change of keys.

    Raises:
        DeployError: with the step that is missing.
    """
    former = {member: status for member, status in statuses.items() if status.release != release()}
    for member, status in former.items():
        if release_numbers(status.release) < release_numbers(PREVIOUS_RELEASE):
            found = f"release {status.release}" if status.release else "an unknown release"
            message = f"{member_name(member)} runs {found}, but only {PREVIOUS_RELEASE} can be upgraded while it runs"
            raise DeployError(message, f"upgrade the cell with release {PREVIOUS_RELEASE} first; {_OR_STOP}")
    # A server that does not serve may still be replaying its log, and then reports an earlier version.
    versions = [one.version.cell for one in former.values() if one.takes_commands and "version" in one.document]
    if versions and max(versions) < FLOOR_VERSION:
        message = f"the cell uses protocol version {max(versions)}, but an upgrade needs version {FLOOR_VERSION}"
        step = f"with release {PREVIOUS_RELEASE}, remove `max_protocol_version` and bring every member back"
        raise DeployError(message, f"{step}; {_OR_STOP}")
    if former and has_unsigned_keys():
        message = "the operator has not signed the cell's last change of keys, so no upgraded member would accept it"
        raise DeployError(message, f"with release {PREVIOUS_RELEASE}, run `spare keys refresh s0` and `spare deploy`")
