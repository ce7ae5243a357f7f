"""Changes the membership of a running cell. Each function can be repeated after a failure.

A server creates its new key itself, and reveals only the public half. The keys of clients and of the operator are
created in this machine's key directory, where a former key is erased only once a handover has retired it.
`membership_plan` plans the steps, and defines holders and claimants.
"""

import contextlib
import secrets
from collections.abc import Callable, Collection, Sequence
from functools import cache, partial

from msgspec.structs import replace

from agreement.pbft.membership import OPERATOR, Enrolment, Membership, client_name_of
from agreement.pbft.messages import Reconfigure
from replica_manager.admin.byzantine.membership_plan import (
    RENEWAL,
    NewKey,
    Step,
    Wanted,
    plan_change,
    plan_lockout,
    plan_renewal,
    refusing_retired,
    require_holders,
    retired_keys,
    shared_keys,
)
from replica_manager.admin.byzantine.orders import call_server, current_membership, give_command, polls
from replica_manager.admin.byzantine.verdict import Verdict
from replica_manager.admin.cell_view import look_at_servers
from replica_manager.admin.pki.signing_keys import create_key, ensure_client_certificate, ensure_key
from replica_manager.byzantine.configured import require_same_tpm_use, rules_of
from replica_manager.byzantine.signing import public_key_of
from replica_manager.config import signing_files
from replica_manager.config.byzantine_rules import weights_of
from replica_manager.config.paths import key_directory
from replica_manager.config.schema import Config
from replica_manager.protocol.control_errors import ControlError, ControlTimeout, ControlUnavailable, RequestRefused
from replica_manager.protocol.control_methods import Control
from replica_manager.protocol.health import OF_BACKGROUND_WORK, SERVES, Effect
from replica_manager.records.processes import Reporter
from replica_manager.records.standby_pair import clients_of
lazy from replica_manager.admin.pki.enrolments import NONCE_BYTES, known_enrolment

LIMIT_S = 600.0
"""The default for each wait. The longest is that for a server's boot and state transfer."""
ATTEST_S = 30.0
"""How long the servers get to use their TPMs, once the epoch with their enrolments has begun."""


def reconfigure(config: Config, tell: Reporter, limit_s: float = LIMIT_S, *, dry_run: bool = False) -> Sequence[str]:
    """Bring the membership in line with the file, and give new keys to servers that cannot vote. Return the steps.

    Servers that the file adds must be running, except in a dry run. That a server cannot vote is only its own
    claim, so a failure to bring it back is a warning, unless a step needs it for a quorum.

    Raises:
        ControlError: the change is refused, or a step has not finished in time.
    """
    wanted = Wanted(config.cell.f, weights_of(config), clients_of(config), rules_of(config))
    return _change(config, wanted, (), tell, limit_s, dry_run=dry_run)


def refresh_keys(
    config: Config, names: Collection[str], tell: Reporter, limit_s: float = LIMIT_S, *, dry_run: bool = False
) -> Sequence[str]:
    """Like `reconfigure`, but only replace the keys of these servers (`sN`), clients or `operator`.

    With the key of one server, the other servers renew theirs. Both functions end with `enrol_tpms`.
    """
    return _change(config, None, names, tell, limit_s, dry_run=dry_run)


def refresh_server_key(config: Config, server: int, tell: Reporter) -> None:
    """Give a running server a new key, and wait until it votes and holds the state. It may have been wiped."""
    refresh_keys(config, [client_name_of(server)], tell)


def enrol_tpms(config: Config, tell: Reporter, limit_s: float = LIMIT_S, *, dry_run: bool = False) -> Sequence[str]:
    """Enrol each TPM that its server cannot use, such as after a reboot. Return the step, if there is one.

    A server may be faulty, so it is left out with a warning if it shows no quote by its known attestation key.

    Raises:
        ControlError: the epoch has not begun.
    """
    if not config.cell.has_tpms:
        return []
    current = current_membership(config)
    due, _ = _due_enrolments(config, current, (lambda _warning: None) if dry_run else tell)
    if not due:
        return []
    text = f"enrol the TPM{'s' * (len(due) > 1)} of {', '.join(map(client_name_of, due))}"
    step = Step(text, current.successor().with_enrolments(current.enrolments | due))
    if objection := current.objection_to(step.membership):
        raise RequestRefused("bad_request", f"cannot {text}: {objection}")

    def are_used(verdict: Verdict) -> bool:
        has_begun = verdict.facts is not None and verdict.facts.epoch > current.epoch
        return has_begun and due.keys().isdisjoint(verdict.plain)

    if not dry_run:
        _begin_epoch(config, current, step, tell, limit_s)
        try:
            _await(config, are_used, lambda _gaps: None, min(limit_s, ATTEST_S))
        except ControlTimeout as error:
            tell(f"warning: {error}")
    return [text]


def try_to_enrol_tpms(config: Config, tell: Reporter, *, keeps_pcrs: bool = False) -> None:
    """Like `enrol_tpms`, for a command that goes on without that. It does nothing unless the cell serves.

    `keeps_pcrs` ignores the file's `pcrs`. Use it until the hosts have shown that no other cell has those.
    """
    if config.cell.has_tpms and look_at_servers(config).state in SERVES:
        try:
            if keeps_pcrs and (former := next(iter(current_membership(config).enrolments.values()), None)):
                pcrs = [former.position_pcr, former.chain_pcr]
                config = replace(config, byzantine=replace(config.byzantine, pcrs=pcrs))
            enrol_tpms(config, tell, 2 * ATTEST_S)
        except ControlError as error:
            tell(f"warning: the TPMs were not enrolled: {error}")


def require_enrolled_tpms(config: Config) -> None:
    """Raise `ControlError` unless every server shows its enrolled TPM now, and none casts plain votes."""
    due, unseen = _due_enrolments(config, current_membership(config), lambda _warning: None)
    verdict = look_at_servers(config).verdict
    if plain := {*due, *(verdict.plain if verdict else ())}:
        names = ", ".join(map(client_name_of, sorted(plain)))
        raise ControlError(f"these servers still cast plain votes: {names}", "`spare status` says why")
    if unseen:
        names, hint = ", ".join(map(client_name_of, unseen)), "run the command again when they and their TPMs answer"
        raise ControlError(f"these servers have not shown their TPMs, which may need an enrolment: {names}", hint)


def _due_enrolments(config: Config, current: Membership, warn: Reporter) -> tuple[dict[int, Enrolment], list[int]]:
    """Return the enrolments that are due, and the servers that show no valid quote.

    Ask for the quotes, because a server that has just started may not have noticed a reboot yet.
    """
    view, due, unseen = look_at_servers(config), {}, sorted(current.weights)
    pcrs, nonce = (config.byzantine.pcrs[0], config.byzantine.pcrs[1]), secrets.token_bytes(NONCE_BYTES)
    for server in sorted(view.answers.keys() & current.weights.keys()):
        try:
            proof = call_server(config, server, Control.show_tpm(pcrs=pcrs, nonce=nonce))
            shown = known_enrolment(key_directory(config), current, server, proof, pcrs, nonce)
        except ControlError as error:
            warn(f"warning: the TPM of server {server} cannot be enrolled: {error}{error.hint and '; '}{error.hint}")
            continue
        unseen.remove(server)
        former = current.enrolments.get(server)
        if view.answers[server].plain_reason or not former or replace(former, position=shown.position) != shown:
            due[server] = shown
    return due, unseen


def lock_out(config: Config, server: int, key: bytes, tell: Reporter, limit_s: float) -> None:
    """Begin an epoch in which `server` has this key, which its host lacks, and the others have renewed theirs."""
    current, verdict = current_membership(config), look_at_servers(config).verdict
    assert verdict is not None
    of_others, own = _key_source(config, current), client_name_of(server)
    holders = set(verdict.sound).difference(verdict.plain)
    step = plan_lockout(current, server, holders, lambda name: key if name == own else of_others(name), tell)
    _begin_epoch(config, current, step, tell, limit_s)


def wait_until_whole(config: Config, tell: Reporter, limit_s: float) -> None:
    """Wait until `f + 1` servers confirm that all serve. Up to `f` servers that never do only cause a warning.

    Raises:
        ControlTimeout: the cell does not serve, or more servers are missing.
    """

    def is_whole(verdict: Verdict) -> bool:
        gaps = {condition.kind for condition in verdict.conditions if condition.effect is not Effect.WARNING}
        return verdict.state == "serving" or (verdict.state in SERVES and bool(gaps) and gaps <= OF_BACKGROUND_WORK)

    try:
        _await(config, is_whole, tell, limit_s)
    except ControlTimeout as error:
        verdict = look_at_servers(config).verdict
        if verdict is None or verdict.facts is None or verdict.state not in SERVES:
            raise
        if len(verdict.facts.weights) - len(verdict.sound) > verdict.facts.f:
            raise
        tell(f"warning: the cell serves, but {error}; see `spare status`")


def _change(
    config: Config, wanted: Wanted | None, names: Collection[str], tell: Reporter, limit_s: float, *, dry_run: bool
) -> Sequence[str]:
    """Plan the steps and, unless `dry_run`, execute them. If `wanted` is None, only keys change."""
    current, view = current_membership(config), look_at_servers(config)
    require_same_tpm_use(config, current)
    if not dry_run:
        _erase_retired(config, current)  # an earlier command may have ended before its epoch began
    if view.verdict is None or view.verdict.state not in SERVES:
        raise ControlUnavailable(f"cell {config.cell.name} is not confirmed to serve", "see `spare status`")
    keyless = {server for server, answer in view.answers.items() if answer.needs_key} & current.weights.keys()
    claimants = set() if wanted is None else keyless
    wanted, holders = wanted or Wanted.of(current), set(view.verdict.sound)
    # Refuse before any key is created.
    any_key, chain = cache(lambda _name: secrets.token_bytes(32)), _memberships(config, current)
    steps = plan_change(current, wanted, names, claimants, holders, any_key, lambda _warning: None)
    if dry_run:
        chain += [step.membership for step in steps]
        texts = [step.text for step in steps] + [RENEWAL] * bool(shared_keys(chain))
        return [*texts, *enrol_tpms(config, tell, dry_run=True)]
    steps = plan_change(current, wanted, names, claimants, holders, _key_source(config, current), tell)
    for step in steps:
        require_holders(step, holders, view.verdict.plain)  # the plan has counted on the claimants
        _execute(config, chain[-1], step._replace(admitted=set(step.admitted) - claimants), tell, limit_s)
        behind = _await_claimants(config, claimants.intersection(step.admitted), tell, limit_s)
        chain, holders = [*chain, step.membership], holders.union(step.admitted) - behind
    for step in plan_renewal(chain, holders, _key_source(config, chain[-1]), tell):
        _execute(config, chain[-1], step, tell, limit_s)
        steps.append(step)
    return [*(step.text for step in steps), *enrol_tpms(config, tell, limit_s)]


def _memberships(config: Config, current: Membership) -> list[Membership]:
    """Return the memberships of all epochs up to `current`."""
    first = signing_files.read_membership(key_directory(config))
    later = [handover.state.membership for handover in signing_files.read_trust(key_directory(config), first)]
    return [*[first, *later][: current.epoch], current]


def _await_claimants(config: Config, claimants: set[int], tell: Reporter, limit_s: float) -> set[int]:
    """Wait until these servers hold the state. Warn of those that do not in time, and return them."""
    behind = set(claimants)

    def have_caught_up(verdict: Verdict) -> bool:
        nonlocal behind
        behind = claimants.difference(verdict.sound)
        return not behind

    if claimants:
        with contextlib.suppress(ControlTimeout):
            _await(config, have_caught_up, tell, limit_s)
    for server in sorted(behind):
        tell(f"warning: server {server} has a new key, but has not caught up after {limit_s:g} s")
    return behind


def _key_source(config: Config, current: Membership) -> NewKey:
    retired = retired_keys(_memberships(config, current))
    return cache(refusing_retired(partial(_new_key, config, current, retired), retired))


def _new_key(config: Config, current: Membership, retired: Collection[bytes], name: str) -> bytes:
    directory, servers = key_directory(config), {client_name_of(server.id): server.id for server in config.server}
    if name in servers:
        return call_server(config, servers[name], Control.new_key())
    if name in map(client_name_of, current.weights):
        raise RequestRefused("bad_request", f"{config.path.name} lacks {name}", "run `spare cell reconfigure`")
    ensure_client_certificate(directory, config.cell.name, name)
    # A new client may already have been given the key that `spare keys init` has created for it.
    key = b"" if name in current.client_keys else ensure_key(directory, name)
    return key if key and key not in retired else create_key(directory, name)


def _execute(config: Config, former: Membership, step: Step, tell: Reporter, limit_s: float) -> None:
    """Order one step, and wait until its epoch has begun and a quorum and the admitted servers hold the state."""
    _begin_epoch(config, former, step, tell, limit_s)

    def has_settled(verdict: Verdict) -> bool:
        is_held = step.membership.can_progress(verdict.sound) and set(step.admitted) <= set(verdict.sound)
        return is_held and verdict.facts is not None and verdict.facts.epoch >= step.membership.epoch

    _await(config, has_settled, tell, limit_s)


def _begin_epoch(config: Config, former: Membership, step: Step, tell: Reporter, limit_s: float) -> None:
    epoch = step.membership.epoch
    tell(f"epoch {epoch}: {step.text}")
    give_command(config, former, Reconfigure(step.membership))
    for _ in polls(limit_s, lambda: f"epoch {epoch} has not begun", "it may still begin; see `spare status`"):
        if (found := current_membership(config)).epoch >= epoch:
            break
    if found != step.membership:
        raise RequestRefused("under_way", "someone else has reconfigured the cell meanwhile", "repeat the command")
    _erase_retired(config, found)


def _erase_retired(config: Config, membership: Membership) -> None:
    """Erase this machine's retired keys, which a later restore would use again. A member erases its own.

    The operator's keys stay unless this machine has their successor. Without any, the cell could never change again.
    """
    directory, retired = key_directory(config), {key.hex() for key in retired_keys(_memberships(config, membership))}
    kept = set(map(client_name_of, membership.weights))
    if membership.operator not in map(public_key_of, signing_files.read_secrets(directory, OPERATOR)):
        kept.add(OPERATOR)
    for file in list(signing_files.party_directory(directory, "").glob("*/*.key")):
        if file.stem in retired and file.parent.name not in kept:
            signing_files.erase_secret(directory, file.parent.name, bytes.fromhex(file.stem))


def _await(config: Config, is_reached: Callable[[Verdict], bool], tell: Reporter, limit_s: float) -> None:
    """Poll the verdict until `is_reached`, and report each change in the cell's problems meanwhile."""
    shown = ""
    for _ in polls(limit_s, lambda: f"{shown or 'nothing is confirmed'}, still"):
        verdict = look_at_servers(config).verdict
        assert verdict is not None
        if is_reached(verdict):
            return
        gaps = "; ".join(condition.text for condition in verdict.conditions if condition.effect is not Effect.WARNING)
        if gaps and gaps != shown:
            tell(shown := gaps)
