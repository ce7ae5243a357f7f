"""The cell state is a function of the agreed log, and a snapshot holds all of it.

Source: docs/internals/rules.md, S6.
"""

import functools
from collections.abc import Iterator
from hashlib import sha256
from typing import Any, cast

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from agreement.paxos.messages import Change, Entry, ServerJoined, ServerLeft
from replica_manager.core.cell.domain_table import DomainTable
from replica_manager.core.cell.effects import ClientIssued, RequestAccepted, VersionRaisedTo
from replica_manager.core.cell.entries import (
    CellEntry,
    Consent,
    Convicted,
    Demote,
    DomainReady,
    HaltRollOut,
    NextBooted,
    Offer,
    OpenClient,
    PointClosed,
    Progress,
    Promote,
    ProveImage,
    RecoveryAborted,
    RecoveryBegun,
    RecoveryPoint,
    RepairPoint,
    Request,
    Resolve,
    RestartBegun,
    Restarted,
    RollOutBegun,
    SettleImage,
    SkipConsent,
    Stalled,
    Stopped,
    Suspected,
    Switch,
    VersionRaised,
    encode_entry,
)
from replica_manager.core.cell.fragments import PartialEntries
from replica_manager.core.cell.poison import Poison, Skipping
from replica_manager.core.cell.recoveries import Recoveries, Recovery, Renewal
from replica_manager.core.cell.restarting import End, Restarting, Revival
from replica_manager.core.cell.rollouts import RollOut, RollOuts
from replica_manager.core.cell.rounds import Round, Rounds
from replica_manager.core.cell.settlement import Settlement
from replica_manager.core.cell.state import Absence, CellState
from replica_manager.core.cell.state_points import StatePoint
from replica_manager.core.cell.transitions.apply import apply
from replica_manager.protocol.identifiers import ClientId, DomainId
from replica_manager.protocol.modes import mode_of
from replica_manager.protocol.roles import Role
from replica_manager.protocol.version import NEWEST_VERSION

CLIENTS_MAX = 4
DOMAINS = ["s0.g1", "s0.g2", "s1.g1", "s1.g2", "s2.g1", "s2.g2", "s0.g3", "s1.g3"]

small = st.integers(0, 5)
seen = st.integers(0, 50)
numbers = st.integers(1, 30)
domains = st.sampled_from(DOMAINS)
clients = st.integers(1, 40)
"""Positions; what was opened there is a client, else it is a stranger."""

entries: st.SearchStrategy[CellEntry] = st.one_of(
    st.builds(OpenClient, st.just(bytes(16)), small),
    st.builds(
        lambda client, number, clock, payload: Request(
            client.to_bytes(8) + bytes(16), number, clock, bytes(16), payload
        ),
        clients,
        st.integers(1, 4),
        st.integers(1, 1000),
        st.sampled_from([b"a", b"b"]),
    ),
    st.builds(Stopped, domains, st.just("killed"), small, small),
    st.builds(Offer, domains, st.integers(1, 4), small),
    st.builds(Stalled, numbers, seen, st.lists(domains, max_size=3), st.integers(0, 3)),
    st.builds(Convicted, domains, numbers, st.just("differs"), seen),
    st.builds(Suspected, domains, st.just("late"), seen),
    st.builds(Promote, domains, seen),
    st.builds(Demote, domains, seen),
    st.builds(RepairPoint, st.lists(domains, min_size=1, max_size=2), small, seen),
    st.builds(DomainReady, domains, numbers, seen),
    st.builds(Resolve, numbers, st.sampled_from(["skip", "retry"]), small),
    st.builds(RestartBegun, small),
    st.builds(Restarted, domains, numbers, small, small),
    st.builds(Consent, numbers, st.booleans(), st.booleans()),
    st.builds(SkipConsent, numbers, small, st.booleans(), st.lists(domains, max_size=2), st.booleans()),
    st.builds(Progress, small, st.integers(0, 50), st.integers(0, 50), st.just(0), st.just(b"")),
    st.builds(RecoveryPoint, st.just("checkpoint"), small, small),
    st.builds(RecoveryPoint, st.just("recovery"), small, st.integers(1, 2)),
    st.builds(RecoveryBegun, st.sampled_from(["lightweight", "resilient"]), st.integers(1, 3), small),
    st.builds(NextBooted, st.sampled_from(["s0.g3", "s1.g3", "s2.g3", "s0.g4"]), st.integers(1, 2)),
    st.builds(Switch, st.sampled_from(["s0.g3", "s1.g3", "s2.g3"]), seen),
    st.builds(RecoveryAborted, st.integers(1, 2), st.just("nothing moved")),
    st.builds(VersionRaised, st.integers(1, NEWEST_VERSION), seen),
    st.builds(PointClosed, st.integers(1, 50), st.just([("s0.g1", bytes(32))])),
    st.builds(SettleImage, st.integers(0, 2), st.just("a"), st.integers(1, 2)),
    st.builds(RollOutBegun, small, st.sampled_from([[(0, "b")], [(0, "b"), (1, "c")], [(2, "b")]])),
    st.builds(
        RecoveryBegun,
        st.just("resilient"),
        st.integers(1, 3),
        st.just(0),
        st.integers(0, 2),
        st.sampled_from(["active", "passive"]),
        st.sampled_from("abc"),
    ),
    st.builds(ProveImage, domains, st.integers(1, 2), st.just(100)),
    st.builds(HaltRollOut, st.integers(1, 2), st.just("doubts")),
)
changes: st.SearchStrategy[Change] = st.builds(ServerLeft, st.sampled_from([1, 2]), st.booleans())
orders = st.lists(st.one_of(entries, entries, entries, changes), max_size=50)


def agreed(order: list[CellEntry | Change]) -> Iterator[Entry | Change]:
    """What agreement delivers: a server leaves once."""
    left = set()
    for number, entry in enumerate(order, 1):
        if not isinstance(entry, Change):
            yield Entry(0, 1, number, encode_entry(entry))
        elif isinstance(entry, ServerLeft) and entry.server not in left:
            left.add(entry.server)
            yield entry


@given(orders, st.integers(0, 50), st.integers(0, 1))
def test_a_server_that_continues_from_a_snapshot_has_the_same_effects_as_the_others(
    order: list[CellEntry | Change], cut: int, clock_start_us: int
) -> None:
    """S6: all that `apply` reads is in `encode`: effects and digests are equal ever after."""
    state = CellState(2, CLIENTS_MAX, clock_start_us * 1_000_000)
    restored: CellState | None = None
    for sequence, entry in enumerate(agreed(order), 1):
        if sequence > cut and restored is None:
            restored = CellState.decode(state.encode())
        effects = apply(state, sequence, entry)
        if restored is not None:
            assert apply(restored, sequence, entry) == effects
            assert restored.digest() == state.digest()
    if restored is not None:
        assert restored.encode() == state.encode()


DERIVED = {"f_prime", "threshold", "chain", "clients", "assembled"}
"""Recomputed from others or by each entry, or covered by tests of their own."""
SINCE_VERSION_3 = {"revival", "settlement", "partials", "absences", "origins"}
"""Tested in a best-effort cell, which begins at that version."""


def attributes(owner: Any, path: tuple[str, ...] = ()) -> Iterator[tuple[str, ...]]:
    """Yield the path of every attribute, also of the parts that the state consists of."""
    for name, value in vars(owner).items():
        if not path and name in DERIVED:
            continue
        if isinstance(value, DomainTable | Rounds | Poison | Recoveries | RollOuts):
            yield from attributes(value, (*path, name))
        else:
            yield (*path, name)


@pytest.mark.parametrize("path", list(attributes(CellState(1, 10))), ids=".".join)
def test_every_attribute_of_the_state_is_in_a_snapshot(path: tuple[str, ...]) -> None:
    """S6: an attribute added later and forgotten in `encode` is found here: it is set to something else, and must
    change the bytes (what follows from others is recomputed), and come out of `decode`."""
    determinism = "best-effort" if SINCE_VERSION_3.intersection(path) else "strict"
    state, plain = CellState(1, 10, determinism=determinism), CellState(1, 10, determinism=determinism)
    *parents, name = path
    owner = functools.reduce(getattr, parents, cast(Any, state))
    setattr(owner, name, _another(owner, name))
    assert state.encode() != plain.encode(), "not in the snapshot"
    assert state.digest() != plain.digest(), "not in the digest"
    assert CellState.decode(state.encode()).encode() == state.encode(), "not restored"


def _another(owner: Any, name: str) -> Any:
    value = getattr(owner, name)
    if name == "absences":
        return {1: Absence(7, tuple(owner.domains))}
    if isinstance(value, PartialEntries):
        return PartialEntries.of_rows([[1, 2, 3, 9, 4]], [b"part"])
    if isinstance(value, Settlement):
        return Settlement(5, 7)
    if isinstance(value, Revival):
        return Revival({DomainId("s0.g1"): End(4, 3)}, 9, {1: 2}, 1, 6, [3])
    recovery = Recovery(2, "resilient", 7, 5, 9, [Renewal(0, "s0.g3", 1, True, "s0.g1", "s0.g2", 8)], [1], [(2, "x")])
    recovery.place, recovery.image = Role.PASSIVE, "shop-2"
    roll_out = RollOut(2, 7, 5, {0: "b"}, {0: "a", 1: "a"}, [1], "s0.g3", "doubts", {1: "gone"}, {0: 2}, 9)
    current = {Recoveries: recovery, RollOuts: roll_out}
    special = {
        "current": current.get(type(owner), Round(1, 2, 3, 4, 1)),
        "ended": [roll_out],
        "owes_comparison": True,
        "state_point": StatePoint(7, "repair", (DomainId("s0.g2"),), 5, (DomainId("s0.g3"),), 0, 1),
        "restarting": Restarting(4, [DomainId("s0.g1")]),
        "_skipping": {3: Skipping(9, {0: True}, {"s0.g1"})},
        "_first_deaths": {3: {0: 7}},
        "mode": mode_of("crash", 1),
        "version": NEWEST_VERSION,
    }
    if name in special:
        return special[name]
    if isinstance(value, dict):
        return dict(list(value.items())[:-1]) if value else {3: 4}
    return {77} if isinstance(value, set) else 77


def open_client(state: CellState) -> ClientId:
    sequence = state.sequence + 1
    apply(state, sequence, Entry(0, 1, sequence, encode_entry(OpenClient(bytes(16), 1))))
    return ClientId(sequence.to_bytes(8) + bytes(16))


def request(state: CellState, client: ClientId, number: int, timestamp_us: int, payload: bytes = b"p") -> Any:
    sequence = state.sequence + 1
    entry = Request(client, number, timestamp_us, bytes(16), payload)
    return apply(state, sequence, Entry(0, 1, sequence, encode_entry(entry)))[0]


def test_a_client_id_contains_the_position_at_which_it_was_issued() -> None:
    """It also contains random bytes of its server, so that it cannot be guessed."""
    effects = apply(CellState(1, 10), 1, Entry(0, 1, 1, encode_entry(OpenClient(b"r" * 16, 7))))
    assert effects == (ClientIssued(ClientId((1).to_bytes(8) + b"r" * 16), 7),)


def test_the_digest_covers_every_client_row_that_an_entry_touched() -> None:
    """Two servers that judged one request differently have different digests, though other rows are newer."""
    digests = set()
    for payload in (b"one", b"other"):
        state = CellState(1, 10)
        first, second = open_client(state), open_client(state)
        request(state, first, 1, 100, payload)
        request(state, second, 1, 200)
        digests.add(state.digest())
    assert len(digests) == 2


def test_a_difference_in_configuration_is_a_difference_of_digests() -> None:
    """Another bound of the client table evicts other clients."""
    assert CellState(1, 10).digest() != CellState(1, 11).digest()
    assert CellState(1, 10, 5).digest() != CellState(1, 10).digest()


def test_timestamps_only_rise_and_the_first_request_alone_sets_the_clock() -> None:
    """A service clock that starts elsewhere runs on, also when it starts at the very time of the first request."""
    state = CellState(1, 10, clock_start_us=1_000)
    client = open_client(state)
    stamps = [request(state, client, number, clock) for number, clock in enumerate([1_000, 1_500, 1_200], 1)]
    assert all(isinstance(stamp, RequestAccepted) for stamp in stamps)
    assert [stamp.timestamp_us for stamp in stamps] == [1_000, 1_500, 1_501]


def test_a_service_clock_that_starts_elsewhere_runs_on_from_there() -> None:
    """For data sets that were made at some time; equal times are told apart."""
    state = CellState(1, 10, clock_start_us=9_000)
    client = open_client(state)
    stamps = [request(state, client, number, clock) for number, clock in enumerate([1_000, 1_500, 1_500], 1)]
    assert [stamp.timestamp_us for stamp in stamps] == [9_000, 9_500, 9_501]


def test_the_version_is_raised_once() -> None:
    """Several servers may propose it."""
    state = CellState(1, 10)
    raised = [
        apply(state, at, Entry(0, 1, at, encode_entry(VersionRaised(to, 0)))) for at, to in enumerate((1, 2, 2), 1)
    ]
    assert raised == [(), (VersionRaisedTo(2),), ()]


def test_the_digest_chain_starts_alike_in_every_release() -> None:
    """Members of different releases compare theirs."""
    assert CellState(1, 10).chain == sha256(b"spare cell state").digest()


def test_a_domain_name_is_never_reused() -> None:
    """Generation numbers come from the cell state: votes of a former domain may still be on their way."""
    state = CellState(1, 10)
    apply(state, 1, ServerLeft(0, True))
    payload = msgspec.msgpack.encode(("s0.g3", "s0.g4"))
    apply(state, 2, ServerJoined(0, 9, payload))
    assert state.next_generation[0] == 5
    assert state.domains[DomainId("s0.g3")].role is Role.ACTIVE
    assert CellState.decode(state.encode()).next_generation[0] == 5


def test_an_evicted_client_is_unknown_and_never_executed_again() -> None:
    """L7 (b): eviction by last use in sequence numbers, agreed on by all."""
    state = CellState(1, CLIENTS_MAX)
    first = open_client(state)
    assert isinstance(request(state, first, 1, 100), RequestAccepted)
    for _ in range(CLIENTS_MAX):
        open_client(state)
    effect = request(state, first, 1, 100)
    assert type(effect).__name__ == "RequestRefused"
    assert effect.outcome.name == "UNKNOWN_CLIENT"


@pytest.mark.parametrize("count", [1, 2])
def test_a_client_in_use_is_not_evicted_by_newcomers(count: int) -> None:
    """A repetition is a use too."""
    state = CellState(1, CLIENTS_MAX)
    first = open_client(state)
    request(state, first, 1, 100)
    for _ in range(3 * CLIENTS_MAX):
        open_client(state)
        for _ in range(count):
            assert type(request(state, first, 1, 100)).__name__ == "RequestRepeated"


def test_loading_a_state_replaces_every_attribute() -> None:
    state, other = CellState(1, 10), CellState(1, 10)
    vars(other).update({name: object() for name in vars(other)})
    state.load(other)
    assert vars(state) == vars(other)
