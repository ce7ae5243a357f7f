"""The number of servers, domains and equal votes that each mode needs.

Source: SPARE §4.11.1.
"""

import pytest

from agreement.paxos.messages import Entry, ServerJoined, ServerLeft
from replica_manager.core.cell.entries import CellEntry, Demote, Promote, RecoveryBegun, encode_entry
from replica_manager.core.cell.state import CellState, encode_joiners
from replica_manager.core.cell.transitions.apply import apply
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.modes import ModeName, mode_of
from replica_manager.protocol.roles import Role

MODES: tuple[ModeName, ...] = ("spare", "crash", "appbft")


@pytest.mark.parametrize("f", [1, 2, 3])
@pytest.mark.parametrize(
    ("name", "servers_per_fault", "domains", "is_voting", "has_passive_replicas"),
    [("spare", 1, 2, True, True), ("crash", 1, 1, False, False), ("appbft", 2, 1, True, False)],
)
def test_servers_and_domains(
    f: int, name: ModeName, servers_per_fault: int, domains: int, is_voting: bool, has_passive_replicas: bool
) -> None:
    """f + 1 servers with two domains, f + 1 with one, 2f + 1 with one."""
    mode = mode_of(name, f)
    state = CellState(f, 10, mode=name)
    assert len(state.live_servers) == mode.server_count == servers_per_fault * f + 1
    assert [len(state.domains_of(server)) for server in state.live_servers] == [domains] * mode.server_count
    assert (mode.is_voting, mode.has_passive_replicas) == (is_voting, has_passive_replicas)
    assert mode.is_baseline == (name != "spare")
    assert state.has_all_roles


@pytest.mark.parametrize("f", [1, 2, 3])
@pytest.mark.parametrize("is_fenced", [True, False])
def test_thresholds_of_the_baselines_stay_when_servers_leave(f: int, is_fenced: bool) -> None:
    """The thresholds stay 1 and f + 1 after any departure. `f'` counts the faults still tolerated, and is never
    negative.
    """
    thresholds: dict[ModeName, int] = {"crash": 1, "appbft": f + 1}
    for name, threshold in thresholds.items():
        state = CellState(f, 10, mode=name)
        bounds = [(state.threshold, state.f_prime)]
        for sequence, server in enumerate(range(state.mode.server_count - 1), 1):
            apply(state, sequence, ServerLeft(server, is_fenced))
            bounds.append((state.threshold, state.f_prime))
        assert bounds == [(threshold, max(0, f - gone)) for gone in range(state.mode.server_count)]


@pytest.mark.parametrize("f", [1, 2, 3])
def test_the_threshold_of_spare_depends_on_the_departures(f: int) -> None:
    """The threshold is f'+1, or f'+2 after an unfenced departure."""
    mode = mode_of("spare", f)
    assert [mode.threshold(f, has_unfenced_departure=False), mode.threshold(f - 1, has_unfenced_departure=True)] == [
        f + 1,
        f + 1,
    ]
    assert mode.threshold(f - 1, has_unfenced_departure=False) == f


@pytest.mark.parametrize(("name", "extra"), [("spare", 2), ("crash", 3), ("appbft", 3)])
def test_every_domain_of_a_baseline_is_wanted_active(name: ModeName, extra: int) -> None:
    """Otherwise the planner would suspend the domains beyond the threshold, although a baseline has no passive
    replicas.
    """
    mode = mode_of(name, 3)
    assert mode.extra_active(2) == extra
    if mode.is_baseline:
        assert mode.threshold(3, has_unfenced_departure=False) + extra == mode.server_count


@pytest.mark.parametrize("name", MODES)
def test_a_snapshot_keeps_the_mode(name: ModeName) -> None:
    """A learner takes the mode from the snapshot of its peers."""
    state = CellState(2, 10, 5, name)
    restored = CellState.decode(state.encode())
    assert restored.mode == state.mode
    assert restored.encode() == state.encode()
    assert (restored.threshold, restored.f_prime) == (state.threshold, state.f_prime)


def test_another_mode_is_another_state() -> None:
    """Servers that were started with different modes must not continue together."""
    assert len({CellState(1, 10, mode=name).digest() for name in MODES}) == len(MODES)


@pytest.mark.parametrize("name", ["crash", "appbft"])
def test_a_server_of_a_baseline_joins_with_one_domain(name: ModeName) -> None:
    """That domain is active at once, because a baseline has no passive replicas."""
    state = CellState(1, 10, mode=name)
    apply(state, 1, ServerLeft(0, True))
    apply(state, 2, ServerJoined(0, 9, encode_joiners(DomainId("s0.g2"))))
    assert [(record.domain, record.role) for record in state.domains_of(0)][-1] == ("s0.g2", Role.ACTIVE)
    assert state.domains_in(Role.PASSIVE) == ()
    assert state.has_all_roles


@pytest.mark.parametrize("name", ["crash", "appbft"])
@pytest.mark.parametrize("entry", [RecoveryBegun("lightweight", 1, 7), Promote("s0.g1", 0), Demote("s0.g1", 0)])
def test_entries_for_passive_replicas_have_no_effect_in_a_baseline(name: ModeName, entry: CellEntry) -> None:
    """Such an entry changes no role and starts no recovery."""
    state = CellState(1, 10, mode=name)
    apply(state, 1, Entry(0, 1, 1, encode_entry(entry)))
    assert [record.role for record in state.domains.values()] == [Role.ACTIVE] * state.mode.server_count
    assert state.recoveries.current is None
