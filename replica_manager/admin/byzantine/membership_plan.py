"""Plans the epochs that lead from the current membership to the wanted one. Pure.

A holder is a server that votes and holds the state. A claimant is one that says it needs a new key before it can vote.

A server joins with weight 0, and gets its weight only once it holds the state. It leaves in the opposite order. Every
epoch therefore has either the former weights or the wanted ones, and no mixture that the operator has not chosen.

Whenever one server's key, the servers, their weights or `f` change, all servers get new keys (rule K2 in
`docs/internals/rules.md`). Otherwise the keys that intruders steal in later epochs would add up in an earlier one.
"""

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from itertools import pairwise
from typing import NamedTuple

from msgspec.structs import replace

from agreement.pbft.membership import (
    FOLLOWER,
    OPERATOR,
    Client,
    Membership,
    Rules,
    Server,
    client_name_of,
)
from replica_manager.byzantine.configured import mode_name
from replica_manager.byzantine.reports import can_order
from replica_manager.protocol.control_errors import ControlError, RequestRefused

RENEWAL = "renew the keys of the servers"
NewKey = Callable[[str], bytes]
"""Returns a new public key for the server, client or operator with this name."""


class Wanted(NamedTuple):
    """A membership without its keys."""

    f: int
    weights: Mapping[int, int]
    clients: Sequence[str]
    rules: Rules

    @classmethod
    def of(cls, membership: Membership) -> Wanted:
        """Return the goal that changes nothing."""
        return cls(membership.f, membership.weights, [client.name for client in membership.clients], membership.rules)


class Step(NamedTuple):
    """One reconfiguration."""

    text: str
    membership: Membership
    admitted: Collection[int] = ()
    """The servers that get a key. The next step waits until they hold the state."""


def plan_steps(
    current: Membership,
    wanted: Wanted,
    refreshed: Collection[str],
    holders: Collection[int],
    new_key: NewKey,
    renewed: Collection[str] = (),
) -> list[Step]:
    """Return the steps. After any prefix of them, planning again gives the rest.

    Args:
        current: the membership now.
        wanted: the goal.
        refreshed: the names whose keys are to be replaced.
        holders: the servers that vote and hold the state.
        new_key: creates the keys.
        renewed: further servers that get new keys. No step waits for them.

    Raises:
        RequestRefused: a step is invalid, or could leave the cell without a quorum that holds the state.
    """
    if unknown := sorted(set(refreshed) - current.client_keys.keys()):
        raise RequestRefused(
            "bad_request", f"{unknown[0]!r} has no key", f"choose from {', '.join(current.client_keys)}"
        )
    if wanted.rules.application != current.rules.application:
        message = "the cell file changes a setting that decides execution, such as `listen` or `determinism`"
        hint = (
            "undo the change; or take a backup, and restore it into a new cell. If the cell file leaves such a "
            "setting to an image that this machine lacks, write the setting into the file"
        )
        raise RequestRefused("bad_request", message, hint)
    if current.is_attested and current.weights.keys() - wanted.weights.keys() and len(wanted.weights) <= 2 * current.f:
        # Servers leave one at a time, and each epoch needs `2f + 1` voters, so `f` cannot fall with the last removal.
        message = (
            f"cannot shrink to {len(wanted.weights)} servers: with TPMs, f = {current.f} needs {2 * current.f + 1}"
        )
        hint = (
            f"first set only f = {wanted.f}, and remove the servers in a second change. In between, at most "
            f"{wanted.f} of all servers may be faulty, including those that will leave"
        )
        raise RequestRefused("bad_request", message, hint)
    steps, holding = list(_steps(current, wanted, refreshed, renewed, new_key)), set(holders)
    for step in steps:
        if objection := current.objection_to(step.membership):
            raise RequestRefused("bad_request", f"cannot {step.text}: {objection}", "make the change in smaller steps")
        require_holders(step, holding)
        if loses_needed_copy(current, step.membership, holding):
            message = f"cannot {step.text}: a server that stays lacks the state, and may need it from one that leaves"
            raise RequestRefused("not_ready", message, "repair or remove that server first; see `spare status`")
        current = step.membership
        holding.update(step.admitted)
    return steps


def plan_change(
    current: Membership,
    wanted: Wanted,
    names: Collection[str],
    claimants: Collection[int],
    holders: Collection[int],
    new_key: NewKey,
    warn: Callable[[str], None],
) -> list[Step]:
    """Like `plan_steps`, but also choose the keys to replace.

    These are the keys of `names` and of the `claimants`. If one of them is a server's, all other servers renew theirs.

    The operator has asked only for `names`. Any other server may be faulty, so it is left out with a warning if it
    supplies no usable key. `new_key` must return the same key whenever it is called with one name.
    """
    refreshed, renewed = list(names), list[str]()
    plan_steps(current, Wanted.of(current), refreshed, holders, new_key)  # These must succeed.

    def supplies_key(server: int, consequence: str) -> bool:
        try:
            plan_steps(current, Wanted.of(current), refreshed, holders, new_key, [*renewed, client_name_of(server)])
        except ControlError as error:
            warn(f"warning: server {server} {consequence}: {error}")
            return False
        return True

    for server in sorted(claimants):
        if supplies_key(server, "needs a new key, but keeps its former one"):
            refreshed.append(client_name_of(server))
    others = [peer for peer in current.weights if client_name_of(peer) not in refreshed]
    # The others renew their keys only if the key of at least one server is replaced.
    for server in others if len(others) < len(current.weights) else ():
        if server not in claimants and supplies_key(
            server, "keeps its key, and counts as faulty until it has a new one"
        ):
            renewed.append(client_name_of(server))
    return plan_steps(current, wanted, refreshed, holders, new_key, renewed)


def plan_renewal(
    memberships: Sequence[Membership], holders: Collection[int], new_key: NewKey, warn: Callable[[str], None]
) -> list[Step]:
    """Return the step that ends the `shared_keys`, or none. It also completes a change that was interrupted."""
    current = memberships[-1]
    steps = plan_change(current, Wanted.of(current), (), shared_keys(memberships), holders, new_key, warn)
    return [Step(RENEWAL, step.membership) for step in steps]


def plan_lockout(
    current: Membership, server: int, holders: Collection[int], new_key: NewKey, warn: Callable[[str], None]
) -> Step:
    """Return the step that replaces the key of a server whose host is about to be reinstalled (K8).

    The other holders must be a quorum. The epoch lists only the keys that it replaces: with an epoch for every turn,
    the handovers would otherwise grow with the square of their number.
    """
    others, name = set(holders) - {server}, client_name_of(server)
    (step,) = plan_change(current, Wanted.of(current), [name], (), others, new_key, warn)
    return Step(step.text, replace(step.membership, retired=current.replaced_in(step.membership)))


def retired_keys(memberships: Sequence[Membership]) -> set[bytes]:
    """Return all keys that a chain of memberships has retired. The last one may list only some of them."""
    return {key for former, later in pairwise(memberships) for key in former.replaced_in(later)}


def refusing_retired(new_key: NewKey, retired: Collection[bytes]) -> NewKey:
    """Return `new_key`, which now raises `RequestRefused` if a faulty server supplies one of the `retired` keys."""

    def checked(name: str) -> bytes:
        if (key := new_key(name)) in retired:
            raise RequestRefused("bad_request", f"the new key of {name} was retired in an earlier epoch")
        return key

    return checked


def shared_keys(memberships: Sequence[Membership]) -> list[int]:
    """Return the servers whose key in the last epoch was also valid with other servers, keys, weights or `f`."""
    last = memberships[-1]
    earlier = {
        key
        for membership in memberships
        if (membership.f, membership.servers) != (last.f, last.servers)
        for key in membership.server_keys.values()
    }
    return [server for server, key in last.server_keys.items() if key in earlier]


def loses_needed_copy(current: Membership, successor: Membership, holders: Collection[int]) -> bool:
    """With TPMs, a majority of holders may be one correct server and liars, and a transfer needs `f + 1` donors."""
    leaving = current.weights.keys() - successor.weights.keys()
    return successor.is_attested and not leaving.isdisjoint(holders) and not successor.is_quorum(holders)


def require_holders(step: Step, holders: Collection[int], plain: Collection[int] = ()) -> None:
    """Raise `RequestRefused` unless these servers could run the next epoch alone, although some cast `plain` votes."""
    membership = step.membership
    plain = {*plain, *membership.weights.keys() - membership.enrolments.keys()}
    if not (can_order(membership, holders, plain) and membership.is_weak_certificate(holders)):
        names = ", ".join(map(client_name_of, sorted(holders))) or "none"
        message = f"cannot {step.text}: the servers that hold the state ({names}) would be no quorum"
        raise RequestRefused("not_ready", message, "repair the others first; see `spare status`")


def _steps(
    now: Membership, wanted: Wanted, refreshed: Collection[str], renewed: Collection[str], new_key: NewKey
) -> Iterator[Step]:
    """Yield the steps in order: change keys and clients, add servers, set weights and rules, remove servers."""
    # Keys come first, so that a server that never catches up cannot delay the end of a stolen key.
    keys = now.client_keys | {
        name: new_key(name) for name in sorted({*refreshed, *renewed, *(set(wanted.clients) - now.client_keys.keys())})
    }
    names = {client.name for client in now.clients}
    texts = [f"replace the key{'s' * (len(refreshed) > 1)} of {', '.join(sorted(refreshed))}"] * bool(refreshed)
    texts += [f"renew the key{'s' * (len(renewed) > 1)} of {', '.join(sorted(renewed))}"] * bool(renewed)
    texts += [
        f"{'remove' if name in names else 'add'} the client {name}" for name in sorted(names ^ set(wanted.clients))
    ]
    if texts:
        servers = tuple(replace(peer, key=keys[client_name_of(peer.id)]) for peer in now.servers)
        clients = tuple(Client(name, keys[name]) for name in wanted.clients)
        pairing = now.pairing
        if pairing.source is not None and FOLLOWER in keys:
            pairing = replace(pairing, source=replace(pairing.source, follower=keys[FOLLOWER]))
        now = now.successor(servers=servers, clients=clients, operator=keys[OPERATOR], pairing=pairing)
        yield Step(", ".join(texts), now, [peer.id for peer in servers if client_name_of(peer.id) in refreshed])
    for server in sorted(wanted.weights.keys() - now.weights.keys()):
        servers = (*now.servers, Server(server, new_key(client_name_of(server)), 0))
        now = now.successor(servers=tuple(sorted(servers, key=lambda peer: peer.id)))
        yield Step(f"add server {server} with weight 0", now, [server])
    leaving = sorted(now.weights.keys() - wanted.weights.keys())
    # Even with weight 0, a server counts towards `f + 1` equal replies. So `f` falls only when the last one has left.
    f = max(now.f, wanted.f) if leaving else wanted.f
    servers = tuple(replace(peer, weight=wanted.weights.get(peer.id, 0)) for peer in now.servers)
    if (f, servers, wanted.rules) != (now.f, now.servers, now.rules):
        now = now.successor(f=f, servers=servers, rules=wanted.rules)
        weights = " ".join(f"s{peer.id}:{peer.weight}" for peer in servers)
        yield Step(f"use {mode_name(now)}, f = {f}, weights {weights}", now)
    for server in leaving:
        f = wanted.f if server == leaving[-1] else now.f
        text = f"remove server {server}" + (f", and use f = {f}" if f != now.f else "")
        now = now.successor(f=f, servers=tuple(peer for peer in now.servers if peer.id != server))
        yield Step(text, now)
