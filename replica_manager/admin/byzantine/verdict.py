"""Merges the servers' reports into what can be believed about the cell. Pure.

A statement about the cell needs `f + 1` servers, one of which is correct. A server is believed alone only if it speaks
against itself, by reporting a problem, contradicting a certificate or sending an invalid report: whether or not that is
honest, the server is not working correctly. A faulty server can therefore change the verdict by one fault, its own.
"""

from collections import Counter
from collections.abc import Collection, Hashable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import islice

import msgspec

from agreement.pbft.membership import Membership
from agreement.pbft.messages import Handover, SignedHandover
from replica_manager.byzantine.configured import other_pcrs
from replica_manager.byzantine.reports import Members, Report, can_order, plain_text
from replica_manager.config.byzantine_rules import listed_clients, weights_of
from replica_manager.config.schema import Config
from replica_manager.protocol.control_errors import ControlError, InvalidAnswer
from replica_manager.protocol.health import SERVES, Condition, Effect, Kind
from replica_manager.protocol.modes import PASSIVE_SERVER_MODES, TPM_MODES
from replica_manager.protocol.status import Status

DISAGREES = "disagrees"
_ABSENCES = {
    "no answer": "does not answer",
    "not live": "is silent or far behind, according to the others",
    "wrong clock": "has a wrong clock, so it cannot vote",
    "unconfirmed": "is not confirmed to keep up",
}
_NEVER_PLANNED = (DISAGREES, "wrong clock")
ONE_MACHINE_TPMS = "the TPMs of a one-machine cell protect nothing; use it only for trials"
ERROR_LENGTH_MAX = 300
NEWER_KEYS_MAX, NEWER_VALUE_LENGTH_MAX = 32, 500
"""Bounds on what is passed on of the keys that only a newer release knows."""


class Facts(msgspec.Struct, frozen=True):
    """The key `confirmed` of `spare status -o json`. None means that too few servers agree."""

    mode: str
    f: int
    threshold: int
    epoch: int
    configuration: int
    view: int | None
    leader: str | None
    weights: dict[str, int]
    quorum_weight: int
    active: list[int] | None
    passive: list[int] | None
    delivered: int
    stable: int
    slot: int
    checkpoint_slot: int
    faults_tolerated: dict[str, int]
    """Now, for `safety` and for `liveness`."""


@dataclass(frozen=True, slots=True)
class Verdict:
    """What `f + 1` servers confirm."""

    state: str
    states: Mapping[int, str]
    """By server: the state that it reports, or `disagrees`, `not live`, `wrong clock`, `unconfirmed`, `no answer` or
    `unknown`."""
    conditions: Sequence[Condition] = ()
    facts: Facts | None = None
    """The cell's epoch, view, positions and fault tolerance. None if no membership is confirmed."""
    sound: Collection[int] = ()
    """The members that vote, hold the state and keep up."""
    needed: int = 0
    """How many equal answers confirm something. The cell file and the trusted membership set a lower bound."""
    plain: Collection[int] = ()
    """With `minbft` and `reminbft`: the members that cannot use their TPMs. They may be `sound`."""
    members: Members | None = None

    def can_order(self, servers: Collection[int]) -> bool:
        """Return whether these servers could order requests without the others."""
        return self.members is not None and can_order(self.members, servers, self.plain)


def checked[AnswerT](answer: object, kind: type[AnswerT], server: int) -> AnswerT:
    """Return a server's answer as a value of this type.

    Raises:
        InvalidAnswer: it is not one.
    """
    try:
        return msgspec.convert(answer, kind)
    except msgspec.ValidationError as error:
        raise InvalidAnswer(f"server {server} sent an invalid answer: {str(error)[:ERROR_LENGTH_MAX]}") from error


def checked_report(answer: object, server: int) -> Report:
    """Like `checked`, for `status`. A server may describe only itself and its own domains."""
    if isinstance(answer, Status):
        answer = answer.document
    report = checked(answer, Report, server)
    names = [domain.domain for domain in report.domains] + ([report.repair.domain] if report.repair else [])
    owners = {report.server, *(domain.server for domain in report.domains)}
    if owners != {server} or not all(name.partition(".")[0] == f"s{server}" for name in names):
        raise InvalidAnswer(f"server {server} sent an invalid answer: it speaks for another server")
    return report


def believed_status(answer: object, report: Report, verdict: Verdict) -> Status:
    """Return a server's status with only the fields of its checked `report`, and with short keys of a newer release."""
    sent = answer.document if isinstance(answer, Status) else {}
    unknown = (item for item in sent.items() if item[0] not in Status.__struct_encode_fields__)
    newer = dict(item for item in islice(unknown, NEWER_KEYS_MAX) if _is_short(item))
    is_leader = verdict.facts is not None and verdict.facts.leader == f"s{report.server}"
    derived = {"is_leader": is_leader, "takes_commands": report.state in SERVES, "absent": report.maintenance}
    return Status.parse(msgspec.to_builtins(report) | newer | derived)


def _is_short(value: object) -> bool:
    try:
        return len(msgspec.json.encode(value)) <= NEWER_VALUE_LENGTH_MAX
    except RecursionError:
        return False


def confirmed[ValueT: Hashable](values: Iterable[ValueT], needed: int) -> ValueT | None:
    """Return the most frequent value if it occurs `needed` times, and otherwise None."""
    return next((value for value, count in Counter(values).most_common(1) if count >= needed), None)


def reached(positions: Iterable[int], needed: int) -> int:
    """Return the highest position that `needed` servers have reached, or 0."""
    return next(iter(sorted(positions, reverse=True)[needed - 1 :]), 0)


def judge(
    config: Config, reports: Mapping[int, Report], absent: Mapping[int, str], trusted: Membership | None = None
) -> Verdict:
    """Return the verdict.

    Args:
        config: the cell file. It may have been edited, so its `f` is only a lower bound for that of the membership.
        reports: the valid reports, by server.
        absent: for each other server `disagrees` if its report was invalid, `no answer` if it is known to be down, or
            else `unknown`.
        trusted: the newest membership that this machine has verified, if it has the cell's key directory.
    """
    # After `f` was raised, the faulty servers alone can be `f + 1` of an earlier epoch, and of an outdated file.
    f, epoch = (config.cell.f, 0) if trusted is None else (max(config.cell.f, trusted.f), trusted.epoch)
    counts = Counter(report.members for report in reports.values())
    # Believe the newest membership that more than `f` servers report, by our `f` and by its own.
    supported = [value for value, count in counts.most_common() if count > max(f, value.f) and value.epoch >= epoch]
    if (members := max(supported, key=lambda membership: membership.epoch, default=None)) is None:
        return _unconfirmed(f, epoch, reports, absent)
    weights, needed = dict(members.weights), members.f + 1
    objections = dict(_objections(members, reports))
    # Here, a witness is a member whose report counts as evidence, because it does not contradict the others.
    witnesses = [report for server, report in reports.items() if server in weights and server not in objections]
    states = {server: _state_of(server, reports, absent, witnesses, needed) for server in (*weights, *reports, *absent)}
    states |= dict.fromkeys(objections, DISAGREES)
    sound = [server for server in weights if states[server] in (*SERVES, "unknown")]
    plain = dict(_plain(members, reports, witnesses))
    liveness = _faults_for_liveness(members, set(sound) - plain.keys())
    safety = max(0, members.f - sum(states[server] == DISAGREES for server in weights))
    # Maintenance that `f + 1` servers confirm explains an absence, but no lie and no wrong clock.
    announcing = [reports[server] for server in reports.keys() & weights if _reports_maintenance(reports[server])]
    planned = [peer for peer in states if sum(f"s{peer}" in report.maintenance for report in announcing) >= needed]
    unexplained = {peer: state for peer, state in states.items() if peer not in planned or state in _NEVER_PLANNED}
    conditions = [
        *_missing(members, unexplained, objections),
        *(Condition(Effect.DEGRADED, Kind.PLAIN_VOTES, plain_text(*item)) for item in plain.items()),
        *_claims(members, reports),
        *_pending_changes(config, members, trusted),
        *[_warning(ONE_MACHINE_TPMS)] * config.cell.has_shared_tpms,
    ]
    if sum(report.state in SERVES for report in witnesses) >= needed:
        is_whole = len(sound) == len(weights) and all(condition.effect is Effect.WARNING for condition in conditions)
        state = "serving" if is_whole else "degraded"
    elif sum(report.state not in SERVES for report in witnesses) < needed and "unknown" in absent.values():
        state = "unknown"
    else:
        state = "starting" if sum(report.state == "starting" for report in witnesses) >= needed else "not_serving"
    # A server without state or with a false report may still vote, but a stopped one certainly does not.
    if not can_order(members, [server for server in weights if states[server] != "no answer"], plain):
        state = "not_serving"
    tolerated = {"safety": safety, "liveness": liveness if state in SERVES else 0}
    facts = _facts(members, witnesses, tolerated)
    return Verdict(state, states, conditions, facts, sound, max(config.cell.f + 1, needed), list(plain), members)


def judge_answers(
    config: Config, answers: Mapping[int, object], elsewhere: Collection[int], trusted: Membership | None = None
) -> tuple[Verdict, dict[int, Report], dict[int, ControlError]]:
    """Return the verdict, the valid reports and the errors.

    Args:
        answers: what each server has answered to `status`, or the `ControlError` of the attempt.
        elsewhere: the servers whose silence proves nothing, because the fault may be in the path to them.
        trusted: see `judge`.
    """
    reports: dict[int, Report] = {}
    errors: dict[int, ControlError] = {}
    for server, answer in answers.items():
        try:
            if isinstance(answer, ControlError):
                errors[server] = shortened(answer)
            else:
                reports[server] = checked_report(answer, server)
        except InvalidAnswer as error:
            errors[server] = error
    absent = {
        member.id: "unknown" if member.id in elsewhere else "no answer"
        for member in config.server
        if member.id not in reports
    }
    absent |= {server: DISAGREES for server, error in errors.items() if isinstance(error, InvalidAnswer)}
    return judge(config, reports, absent, trusted), reports, errors


def shortened(error: ControlError) -> ControlError:
    """Cut the texts of an error, which may come from a server, to a length that can be shown."""
    error.args, error.hint = (str(error)[:ERROR_LENGTH_MAX],), error.hint[:ERROR_LENGTH_MAX]
    return error


def _unconfirmed(f: int, epoch: int, reports: Mapping[int, Report], absent: Mapping[int, str]) -> Verdict:
    states = {**absent, **{server: report.state for server, report in reports.items()}}
    recent = f" of epoch {epoch} or later" if epoch else ""
    text = f"fewer than {f + 1} servers report the same membership{recent}, so nothing is confirmed"
    conditions = [Condition(Effect.WARNING, Kind.NO_QUORUM, text)] if reports else []
    state = "unknown" if "unknown" in absent.values() else "not_serving"
    return Verdict(state, states, conditions, needed=f + 1)


def _objections(members: Members, reports: Mapping[int, Report]) -> Iterator[tuple[int, str]]:
    """Yield the servers that contradict the others. Reports are taken at different times, so being ahead is no lie."""
    for server, report in reports.items():
        slot, digest = report.checkpoint
        digests = [other.checkpoint[1] for other in reports.values() if other.checkpoint[0] == slot]
        if report.members != members and report.members.epoch == members.epoch:
            yield server, f"it reports another membership for epoch {members.epoch}"
        elif confirmed(digests, members.f + 1) not in (None, digest):
            yield server, f"it reports another checkpoint at slot {slot}"


def _state_of(
    server: int, reports: Mapping[int, Report], absent: Mapping[int, str], witnesses: Sequence[Report], needed: int
) -> str:
    """Return the server's own word if it says that it does not serve, and otherwise what the `witnesses` confirm."""
    state = reports[server].state if server in reports else absent.get(server, "unknown")
    vouching = sum(server in peer.following for peer in witnesses)
    if state not in (*SERVES, "unknown"):
        return state
    accusers = [peer.server for peer in witnesses if server in peer.wrong_clocks]
    if server in accusers or len(accusers) >= needed:
        return "wrong clock"
    return "not live" if len(witnesses) - vouching >= needed else state if vouching >= needed else "unconfirmed"


def _plain(members: Members, reports: Mapping[int, Report], witnesses: Sequence[Report]) -> Iterator[tuple[int, str]]:
    """Yield the servers that cast plain votes, by their own word or that of `f + 1`, each with its own reason."""
    for server, _ in members.weights if members.mode in TPM_MODES else ():
        reason = reports[server].plain_reason if server in reports else ""
        if reason or sum(server in peer.plain for peer in witnesses) > members.f:
            yield server, reason


def _reports_maintenance(report: Report) -> bool:
    return any(condition.kind == Kind.MAINTENANCE for condition in report.conditions)


def _faults_for_liveness(members: Members, sound: Collection[int]) -> int:
    """Return how many of the sound servers may fail, while the rest are a quorum and can still confirm a reply."""
    weights = sorted((weight for server, weight in members.weights if server in sound), reverse=True)
    return sum(sum(weights[count:]) >= members.progress_weight for count in range(1, len(weights) - members.f))


def _facts(members: Members, witnesses: Sequence[Report], tolerated: dict[str, int]) -> Facts:
    needed, current = members.f + 1, [report for report in witnesses if report.members == members]
    view, leader = confirmed(((report.view, report.leader) for report in current), needed) or (None, None)
    # Servers report the passive set of the last batch, which may be from before a change of the mode.
    passive = confirmed((report.passive for report in current), needed) if members.mode in PASSIVE_SERVER_MODES else ()
    return Facts(
        mode=members.mode,
        f=members.f,
        threshold=needed,
        epoch=members.epoch,
        configuration=members.epoch,
        view=view,
        leader=leader,
        weights={str(server): weight for server, weight in members.weights},
        quorum_weight=members.quorum_weight,
        active=None if passive is None else [server for server, _ in members.weights if server not in passive],
        passive=None if passive is None else list(passive),
        delivered=reached((report.delivered for report in witnesses), needed),
        stable=reached((report.stable for report in witnesses), needed),
        slot=reached((report.slot for report in witnesses), needed),
        checkpoint_slot=reached((report.checkpoint[0] for report in witnesses), needed),
        faults_tolerated=tolerated,
    )


def _missing(members: Members, states: Mapping[int, str], objections: Mapping[int, str]) -> Iterator[Condition]:
    for server, state in sorted(states.items()):
        effect = Effect.DEGRADED if server in dict(members.weights) else Effect.WARNING
        text = (
            f"disagrees: {objections.get(server, 'its report is invalid')}"
            if state == DISAGREES
            else _ABSENCES.get(state)
        )
        if state not in (*SERVES, "unknown"):
            yield Condition(effect, Kind.SERVER_MISSING, f"server {server} {text or 'is ' + state.replace('_', ' ')}")


def _claims(members: Members, reports: Mapping[int, Report]) -> Iterator[Condition]:
    """Yield the conditions that the servers report. One that too few report is only a warning, with their names."""
    for condition in dict.fromkeys(condition for report in reports.values() for condition in report.conditions):
        servers = [server for server in sorted(reports) if condition in reports[server].conditions]
        if len(dict(members.weights).keys() & servers) <= members.f or condition.kind not in list(Kind):
            yield _warning(f"unconfirmed, from {', '.join(f's{server}' for server in servers)}: {condition.text}")
        elif condition.kind not in (Kind.SERVER_MISSING, Kind.PLAIN_VOTES):  # `_missing` and `_plain` cover them
            yield Condition(Effect(condition.effect), Kind(condition.kind), condition.text)
    for server, report in sorted(reports.items()):
        if report.members.epoch != members.epoch:
            yield _warning(f"unconfirmed, from s{server}: the epoch is {report.members.epoch}")


def _pending_changes(config: Config, members: Members, trusted: Membership | None) -> Iterator[Condition]:
    wanted = (config.cell.mode, config.cell.f, weights_of(config), set(config.byzantine.clients))
    found = (members.mode, members.f, dict(members.weights), listed_clients(config, members.clients))
    if wanted != found or (trusted is not None and trusted.epoch == members.epoch and other_pcrs(config, trusted)):
        yield _warning(f"{config.path.name} differs from the membership; run `spare cell reconfigure`")


def _warning(text: str) -> Condition:
    return Condition(Effect.WARNING, Kind.HOST_WARNING, text)


# -- which chain of handovers the operator believes, and how many servers must agree ---------------------------
# The operator's machine keeps the newest chain that it has believed, and never goes back behind it. Keys that were
# replaced before then are worth nothing to an intruder. See rule K3 in `docs/internals/rules.md`.


def needed_count(file_f: int, membership: Membership) -> int:
    """Return how many servers must agree. Faulty ones may have withheld the epoch that raised `f` to the file's."""
    return max(file_f + 1, membership.weak_count)


def believed(chains: Mapping[int, Sequence[Handover]], needed: int) -> list[Handover]:
    """Return the longest continuation of the trusted chain of handovers that can be believed.

    A handover counts if the operator has signed it, or else if `needed` servers show it. If the servers show different
    ones for an epoch, the most frequent one counts, and only if `needed` servers show it.

    Args:
        chains: by server, its certified handovers after the trusted ones.
        needed: a number of servers that includes a correct one.
    """
    result: list[Handover] = []
    remaining = list(chains.values())
    while shown := [chain[len(result)] for chain in remaining if len(chain) > len(result)]:
        states = [handover.state for handover in shown]
        best = max(shown, key=lambda handover: (states.count(handover.state), isinstance(handover, SignedHandover)))
        count = states.count(best.state)
        if count < needed and not (isinstance(best, SignedHandover) and count == len(shown)):
            break
        remaining = [path for path in remaining if len(path) > len(result) and path[len(result)].state == best.state]
        result.append(best)
    return result
