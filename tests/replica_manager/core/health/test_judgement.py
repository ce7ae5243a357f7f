"""From facts to state, tolerated faults and conditions."""

import dataclasses
import re
from dataclasses import replace
from itertools import combinations, compress, product
from pathlib import Path
from typing import Any

import pytest

from agreement.identifiers import MemberId
from exec_wrapper.protocol.wire import (
    DAEMON_FAILING,
    REQUESTS_FAILING,
    STRAY_CHANGE,
    WARM_UP_FAILED,
    WRITES_REFUSED,
    Notice,
    OutboxReport,
)
from replica_manager.core.health.clocks import LOOKS_MIN, ClockWatch, Instant
from replica_manager.core.health.judgement import Facts, judge
from replica_manager.protocol.health import ClockReading, Condition, Effect, Kind
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.member_state import MemberState
from replica_manager.protocol.modes import ModeName, mode_of
from replica_manager.records.events.alarms import alarm_of
from replica_manager.server.byzantine.status import early_warnings, plain_condition, selection_warnings
from replica_manager.server.control.scrubs import conditions_of
from replica_manager.server.control.state_watch import BELOW_LOOKS, StateWatch
from replica_manager.server.control.status import absent_members
from replica_manager.server.domains.service_watch import ServiceWatch

S0, S1, W0 = MemberId.server(0), MemberId.server(1), MemberId.witness(0)
AWAY = frozenset((S1,))


def cell(f: int = 1, name: ModeName = "spare", *, dead: str = "", cut: str = "", **changes: Any) -> Facts:
    """Return what server 0 knows of a whole cell but for the members `dead` and the links `cut`, such as `s1-w0`."""
    mode = mode_of(name, f)
    count = changes.get("witness_count", mode.server_count - 1)
    members = [*map(MemberId.server, range(mode.server_count)), *map(MemberId.witness, range(count))]
    alive = [one for one in members if str(one) not in dead]
    links = {a: frozenset(b for b in alive if a != b and f"{min(a, b)}-{max(a, b)}" not in cut) for a in alive}
    threshold = mode.threshold(f, has_unfenced_departure=False)
    whole = Facts(
        own=S0,
        mode=mode,
        servers=tuple(range(mode.server_count)),
        witness_count=count,
        hears={one: links[one] for one in (S0, *links[S0])},
        leader=S0,
        threshold=threshold,
        active_count=mode.server_count,
        clean_domains=dict.fromkeys(range(mode.server_count), len(mode.first_roles)),
    )
    return replace(whole, **changes)


def wrong_clocks() -> tuple[Condition, ...]:
    watch, now = ClockWatch(S0, 1000, 0), Instant(0, 10**9)
    watch.on_reading(S1, ClockReading(now.wall_us + 10**9, -(10**9), is_steady=False), now)
    for _ in range(LOOKS_MIN):
        watch.look(now, 2 * 10**9)
    return watch.conditions


TABLE = {
    "whole": (cell(), "serving", 1, ""),
    "whole, f = 2": (cell(2), "serving", 2, ""),
    "whole, f = 0": (cell(0), "serving", 0, ""),
    "whole, with fencing": (cell(2, witness_count=0), "serving", 2, ""),
    "whole, crash baseline": (cell(1, "crash"), "serving", 1, ""),
    "whole, appbft baseline": (cell(1, "appbft"), "serving", 1, ""),
    "peers have not reported yet": (cell(hears={S0: frozenset((S1, W0))}), "serving", 1, ""),
    "witness dead": (cell(dead="w0"), "degraded", 0, "witness_missing"),
    "witness without its log": (cell(unable=frozenset((W0,))), "degraded", 0, "witness_missing"),
    "one of two witnesses dead": (cell(2, dead="w1"), "degraded", 1, "witness_missing"),
    "own link to the witness": (cell(cut="s0-w0"), "degraded", 0, "link_missing"),
    "the other server's link to the witness": (cell(cut="s1-w0"), "degraded", 0, "link_missing"),
    "link between two followers": (cell(2, cut="s1-s2"), "degraded", 1, "link_missing"),
    "link between witnesses": (cell(2, cut="w0-w1"), "degraded", 2, "link_missing"),
    "server dead, not yet removed": (cell(dead="s1"), "degraded", 0, "server_missing"),
    "server starts again": (cell(unable=frozenset((S1,))), "degraded", 0, "server_missing"),
    "server left": (cell(dead="s1", servers=(0,)), "degraded", 0, "server_missing"),
    "the last server needs no witness": (
        cell(dead="s1 w0", servers=(0,)), "degraded", 0, "server_missing witness_missing"
    ),
    "one of three servers left": (cell(2, dead="s2", servers=(0, 1)), "degraded", 1, "server_missing"),
    "one of three servers fenced": (
        cell(2, dead="s2", servers=(0, 1), witness_count=0, threshold=2), "degraded", 1, "server_missing"
    ),
    "no passive replica": (cell(clean_domains={0: 2, 1: 1}, lacking=(1,)), "degraded", 0, "replica_missing"),
    "active replica suspected": (cell(clean_domains={0: 2, 1: 1}), "degraded", 0, "replica_missing"),
    "no passive replica, f = 2": (
        cell(2, clean_domains={0: 2, 1: 2, 2: 1}, lacking=(2,)), "degraded", 1, "replica_missing"
    ),
    "update not applied": (cell(has_unapplied_update=True), "degraded", 1, "update_not_applied"),
    "votes differ on one request": (cell(undecided_request=7), "degraded", 1, "request_undecided"),
    "full, but answering": (cell(is_intake_full=True), "serving", 1, ""),
    "alone": (cell(dead="s1 w0"), "not_serving", 0, "no_quorum server_missing witness_missing"),
    "not yet fenced": (cell(dead="s1", witness_count=0), "not_serving", 0, "no_quorum server_missing"),
    "connected, but nothing is agreed": (cell(is_cut_off=True), "not_serving", 0, "no_quorum"),
    "election": (cell(leader=None), "not_serving", 0, "no_leader"),
    "leader dead": (cell(dead="s1", leader=S1), "not_serving", 0, "no_leader server_missing"),
    "removed": (cell(has_left=True), "not_serving", 0, "left_cell"),
    "last copies away": (cell(dead="s1", awaited_servers=(1,)), "not_serving", 0, "too_few_domains server_missing"),
    "too few domains": (cell(active_count=1), "not_serving", 0, "too_few_domains"),
    "reboot": (cell(is_reboot_pending=True), "not_serving", 0, "reboot_pending"),
    "held": (cell(held_request=7, is_stalled=True), "not_serving", 0, "request_held"),
    "slow": (cell(slow_request=Condition(Effect.DEGRADED, Kind.REQUEST_SLOW, "slow")), "degraded", 1, "request_slow"),
    "stalled": (cell(is_stalled=True), "not_serving", 0, "requests_stalled"),
    "a kept server's slow start": (cell(is_stalled=True, is_restarting_server=True), "starting", 0, ""),
    "a domain waits for the kept server": (cell(without_server=(DomainId("s0.g3"),)), "degraded", 1, "replica_missing"),
    "held during a restart": (cell(held_request=7, is_restarting_server=True), "not_serving", 0, "request_held"),
    "full": (cell(is_stalled=True, is_intake_full=True), "not_serving", 0, "intake_full"),
    "paused": (cell(is_intake_paused=True), "not_serving", 0, "intake_paused"),
    "stopping": (cell(is_stopping=True, maintenance=frozenset((S0,))), "not_serving", 0, "stopping maintenance"),
    "maintenance": (cell(dead="s1", servers=(0,), lacking=(0,), maintenance=AWAY), "degraded", 0, "maintenance"),
    "maintenance and a dead witness": (
        cell(dead="s1 w0", servers=(0,), maintenance=AWAY), "degraded", 0, "witness_missing maintenance"
    ),
    "maintenance and a lost replica": (
        cell(2, dead="s1", servers=(0, 2), clean_domains={0: 2, 2: 1}, lacking=(2,), maintenance=AWAY),
        "degraded", 0, "replica_missing maintenance",
    ),
    "maintenance and a broken link": (
        cell(2, dead="s1", cut="s0-w1", servers=(0, 2), maintenance=AWAY), "degraded", 1, "link_missing maintenance"
    ),
    "maintenance without a quorum": (
        cell(dead="s1 w0", maintenance=AWAY), "not_serving", 0, "no_quorum witness_missing maintenance"
    ),
    "starting": (cell(dead="s1", is_starting=True, leader=None), "starting", 0, "server_missing"),
    "learning": (cell(member_state=MemberState.LEARNING, active_count=0), "learning", 0, ""),
    "version 6": (cell(version=6, version_max=6), "serving", 1, "version_held_back"),
    "clocks": (cell(clock_conditions=wrong_clocks()), "serving", 1, "clock_skew clock_jumped service_time_ahead"),
    "emulation": (cell(emulation_reason="no /dev/kvm"), "serving", 1, "emulation"),
    "unconfined": (cell(host_warnings=("QEMU runs as root",)), "serving", 1, "host_warning"),
}  # fmt: skip


@pytest.mark.parametrize(("facts", "state", "tolerated", "kinds"), TABLE.values(), ids=TABLE)
def test_the_verdict(facts: Facts, state: str, tolerated: int, kinds: str) -> None:
    health = judge(facts)
    assert (health.state, health.faults_tolerated_now) == (state, tolerated)
    assert [one.kind for one in health.conditions] == kinds.split()


def test_a_cell_that_tolerates_less_than_f_is_never_called_serving() -> None:
    """For every set of broken links and every number of clean domains, with f = 2."""
    links = [f"{one}-{other}" for one, other in combinations(("s0", "s1", "s2", "w0", "w1"), 2)]
    cuts = [" ".join(compress(links, chosen)) for chosen in product((0, 1), repeat=len(links))]
    cases = [cell(2, cut=cut) for cut in cuts]
    cases += [cell(2, clean_domains=dict(enumerate(counts))) for counts in product((0, 1, 2), repeat=3)]
    assert [health for health in map(judge, cases) if health.state == "serving"] == [judge(cell(2))] * 2


def test_the_table_and_the_manual_have_every_kind_with_the_same_effect() -> None:
    judged = {(one.kind.value, one.effect.value) for facts, *_ in TABLE.values() for one in judge(facts).conditions}
    watch = ServiceWatch(lambda *_, **__: None, None)
    watch.add_conditions(lambda: conditions_of(0, {DomainId("s0.g2"): "a table"}, "s0.g1, s1.g1", "it was late"))
    kinds = (WARM_UP_FAILED, REQUESTS_FAILING, DAEMON_FAILING, STRAY_CHANGE, WRITES_REFUSED)
    for kind, text in (*((kind, "failed") for kind in kinds), (REQUESTS_FAILING, "status 502")):
        watch.listener(kind)(Notice(kind, text))
        health = watch.judge(judge(cell()), [kind], 0, 0, [kind])
        judged |= {(one.kind.value, one.effect.value) for one in health.conditions}
    polled = OutboxReport(waiting=1, gateway_us=10**9)
    for report in (OutboxReport(waiting=1, failed=1, used_bytes=1), polled, polled._replace(lacks_relay=True)):
        watch.listener("s0.g1")(report.notice())
        judged |= {(one.kind.value, one.effect.value) for one in watch.outbox_warnings(["s0.g1"])}
    for used in (9, 10):
        watch.listener("s0.g1")(Notice("store", f"{used} 10 0"))
        judged |= {(one.kind.value, one.effect.value) for one in watch.store_warnings(["s0.g1"])}
    byzantine = [*selection_warnings({1}, is_unsupported=False), plain_condition(1)]
    byzantine += early_warnings(is_unsupported=True, awaits_standby=False)
    judged |= {(one.kind.value, one.effect.value) for one in byzantine}
    manual = (Path(__file__).parents[4] / "docs/reference/status.md").read_text().split("## Conditions")[1]
    rows = re.findall(r"(?m)^\| (`.*?`) \| `(\w+)` \|", manual)
    assert {kind for kind, _ in judged} == set(Kind)
    assert {(kind, effect) for kinds, effect in rows for kind in re.findall(r"\w+", kinds)} == judged


def test_commands_reach_a_server_whose_clients_are_paused() -> None:
    """`spare service upgrade` exports the state during its pause."""
    assert judge(cell(is_intake_paused=True)).takes_commands
    assert not judge(cell(is_intake_paused=True, leader=None)).takes_commands


class Judged:
    """A server with these facts."""

    def __init__(self, facts: Facts) -> None:
        self.health = judge(facts)
        self.state = self.health.state


@pytest.mark.parametrize(
    ("course", "alarms"),
    [
        ([("witness dead", BELOW_LOOKS - 1), ("whole", 1), ("election", BELOW_LOOKS - 1), ("whole", 9)], ""),
        ([("witness dead", 50)], "degraded"),
        ([("witness dead", 9), ("whole", 1), ("witness dead", 9)], "degraded degraded"),
        ([("server left", 9), ("the last server needs no witness", 9)], "degraded degraded"),
        ([("stalled", 2), ("held", 2)], "not_serving"),
        ([("stalled", 50), ("too few domains", 9), ("held", 9)], "not_serving below_threshold"),
        ([("alone", 9), ("server left", 9)], "below_threshold degraded"),
        ([("stopping", 9), ("maintenance", 50), ("whole", 1)], ""),
        ([("maintenance", 9), ("server left", 9)], "degraded"),
        ([("maintenance and a dead witness", 9), ("maintenance without a quorum", 9)], "degraded below_threshold"),
        ([("paused", 9), ("version 6", 9), ("starting", 9)], ""),
        ([("a domain waits for the kept server", 9), ("a kept server's slow start", 9)], ""),
    ],
)
def test_a_lasting_condition_raises_one_alarm(course: list[tuple[str, int]], alarms: str) -> None:
    raised: list[str | None] = []
    watch = StateWatch(lambda kind, **data: raised.append(alarm_of(kind, data)))
    for name, looks in course:
        for _ in range(looks):
            watch.note(Judged(TABLE[name][0]))
    assert list(filter(None, raised)) == alarms.split()


def test_a_member_is_absent_only_if_no_server_hears_it_or_it_is_in_maintenance() -> None:
    own, other, witness = MemberId.server(0), MemberId.server(1), MemberId.witness(0)

    def absent(**facts: Any) -> list[str]:
        return absent_members(dataclasses.replace(cell(), **facts), (other, witness))

    assert absent(hears={own: frozenset([other]), other: frozenset([own, witness])}) == []
    assert absent(hears={own: frozenset([other]), other: frozenset([own])}) == ["w0"]
    assert absent(hears={own: frozenset([witness]), witness: frozenset([own, other])}) == ["s1"]
    assert absent(maintenance=frozenset([witness])) == ["w0"]
