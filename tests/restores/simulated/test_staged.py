"""Fixed seeds of the staged cell, and planted faults that drawn episodes must find."""

from collections import Counter
from functools import partial

import pytest

from images import build
from images.catalog import open_image
from replica_manager.admin.pki import cell_keys, keys
from replica_manager.config import signing_files
from replica_manager.core.cell.transitions import recovery
from replica_manager.deploy.machine import former_state, member_process, procedures
from replica_manager.deploy.machine.supervisor import supervisor
from replica_manager.records import home
from replica_manager.records.audit.file import AuditFile
from replica_manager.server.storage import stable_log
from replica_manager.state.rescue import completeness
from tests.restores import episodes
from tests.restores.mishaps import LONE_MISHAPS, NEED_DOMAINS
from tests.restores.simulated.run import is_staged, simulate
from tests.restores.steps import DISTURBANCES, ROTATIONS
from tests.tiers import sample

pytestmark = pytest.mark.slow
SEEDS = list(filter(is_staged, range(4000)))
_stored_trust = signing_files._stored_trust


def restart_with_the_file(*arguments, is_restart: bool):
    return member_process.start_member(*arguments)


def delete_hidden(config, _report) -> None:
    former_state._delete(reversed(former_state._former_files(config)))


def trust_without_handovers(*arguments) -> list:
    return _stored_trust(*arguments) or []


def existing_image(_catalog, directory):
    return open_image(directory) if directory.exists() else None


CANARIES = {
    "a restore deletes the former state": ("O8", (former_state, "_keep_hidden", delete_hidden)),
    "an empty start deletes the former state": ("O8", (procedures, "keep_state", lambda *_: None)),
    "an absent server counts as renewed": ("O9: the recovery", (recovery, "ABSENT_FROM_RECOVERY_SINCE", 99)),
    "a dump has no doubts": ("O9: the dump", (completeness, "reason_for_doubt", lambda *_, **__: "")),
    "a copy may share anything": ("O10: a copy", (home, "may_share", lambda *_, **__: True)),
    "a crash applies an edit": ("O10: after `edit", (supervisor, "start_member", restart_with_the_file)),
    "a move goes unnoticed": (
        "O9: the recovery|O10: after `move",
        (stable_log, "is_at", lambda *_: True),
        (home, "require_own_members", lambda _: None),
        (AuditFile, "is_disturbed", lambda _: False),
    ),
    "a lost certificate makes a new authority": (
        "O11: after `delete authority.crt",
        (cell_keys, "_require_keys_in_use", lambda *_, **__: None),
        (keys, "_OF_THE_AUTHORITY", ()),
    ),
    "handovers may be missing": ("O11: .* without", (signing_files, "_stored_trust", trust_without_handovers)),
    "any part of a kept state will do": ("O9: a state", (former_state, "_require_whole", lambda *_: None)),
    "a build trusts an existing image": ("O9: .* built", (build, "_intact_image", existing_image)),
    "the audit log keeps its descriptor": ("O12", (AuditFile, "is_disturbed", lambda _: False)),
}

ONLY_DISTURBANCE = {
    "a move goes unnoticed": "move",
    "a lost certificate makes a new authority": "delete authority.crt",
    "handovers may be missing": "delete handovers",
}
"""These faults need a rare combination of settings and steps, so their seeds draw no other episode."""


@pytest.mark.parametrize("name", sample(sorted(LONE_MISHAPS.keys() - NEED_DOMAINS), keep=["copied"]))
def test_a_mishap_breaks_no_rule(name: str) -> None:
    mode, steps = LONE_MISHAPS[name]
    assert simulate(SEEDS[0], mode, steps.split("; "))["writes acknowledged"]


@pytest.mark.long
def test_no_episode_breaks_a_rule() -> None:
    counts = sum(map(simulate, SEEDS), Counter())
    assert all(counts[f"{name}: suffered"] for name in (*DISTURBANCES, *ROTATIONS, "thin_out", "damage_images"))
    assert all(counts[f"{name}: done"] for name in ("disks put-back", "image build"))
    assert all(counts[f"{name}: done"] for name in ("in a copy", "recover", "restore", "service dump"))


@pytest.mark.long
@pytest.mark.parametrize("name", CANARIES)
def test_a_planted_fault_is_found(name: str, monkeypatch) -> None:
    rule, *faults = CANARIES[name]
    for fault in faults:
        monkeypatch.setattr(*fault)
    if name in ONLY_DISTURBANCE:
        monkeypatch.setattr(episodes, "EPISODES", {"disturb": 1})
        monkeypatch.setattr(episodes, "DISTURBANCES", {ONLY_DISTURBANCE[name]: 1})
    with pytest.raises(AssertionError, match=f"^({rule})"):
        list(map(partial(simulate, shortens=False), SEEDS))
