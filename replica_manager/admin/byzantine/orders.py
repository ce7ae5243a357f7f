"""Learns the current membership, and gives commands with the operator's signing key.

A membership is valid for one epoch. A handover is the certified proof that the next epoch has begun, and contains its
membership. This machine follows the handovers from the newest epoch that it already trusts.
"""

import contextlib
import os
import time
from collections.abc import Callable, Iterable, Iterator
from typing import Any, cast

import msgspec

from agreement.pbft.certificates import Signatures
from agreement.pbft.epochs import Epochs
from agreement.pbft.membership import OPERATOR, Membership
from agreement.pbft.messages import AnyHandover, Command, Handover, Reconfigure, Request
from replica_manager.admin.byzantine import verdict
from replica_manager.admin.byzantine.verdict import checked, checked_report, reached, shortened
from replica_manager.admin.cell_view import ASK_TIMEOUT_S, no_server_responds
from replica_manager.admin.control_client import ControlClient
from replica_manager.admin.members import ask_all
from replica_manager.byzantine.signing import Ed25519Signer
from replica_manager.config import signing_files
from replica_manager.config.paths import key_directory
from replica_manager.config.schema import Config
from replica_manager.protocol.control_errors import ControlError, ControlTimeout, InvalidAnswer, RequestRefused
from replica_manager.protocol.control_methods import Call, Control
from replica_manager.protocol.requests import Outcome

POLL_S = 0.1
ASK_LIMIT_S = 30.0
"""For all calls to one server together, so that it cannot hold a command by answering slowly."""


def ask_servers[ResultT](
    config: Config, ask: Call[ResultT] | Callable[[int, ControlClient], ResultT], servers: Iterable[int] | None = None
) -> dict[int, ResultT]:
    """Return the results of `ask_all`, with the limits for servers that may lie.

    Raises:
        ControlError: all have failed.
    """
    results, errors = ask_all(config, ask, servers, timeout_s=ASK_TIMEOUT_S, limit_s=ASK_LIMIT_S)
    if not results:
        errors = {server: shortened(error) for server, error in errors.items()}
        refusals = [error for error in errors.values() if isinstance(error, RequestRefused) or len(errors) == 1]
        raise refusals[0] if refusals else no_server_responds(config, errors)
    return results


def call_server[ResultT](config: Config, server: int, call: Call[ResultT]) -> ResultT:
    """Call one server. Raises `ControlError`."""
    return ask_servers(config, call, [server])[server]


def polls(limit_s: float, failure: Callable[[], str], hint: str = "see `spare status`") -> Iterator[None]:
    """Yield at intervals, and raise `ControlTimeout` with the text from `failure` after `limit_s`."""
    deadline_s = time.monotonic() + limit_s
    while True:
        yield
        if time.monotonic() > deadline_s:
            raise ControlTimeout(f"{failure()} after {limit_s:g} s", hint)
        time.sleep(POLL_S)


def decoded[ResultT](data: bytes, kind: type[ResultT], server: int, forms: Any = None) -> ResultT:
    """Decode what a server has sent, as `kind` or one of the subclasses in `forms`. Raises `InvalidAnswer`."""
    try:
        return cast(ResultT, msgspec.msgpack.decode(data, type=forms or kind))
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise InvalidAnswer(f"server {server} sent an invalid {kind.__name__}") from error


def current_membership(config: Config) -> Membership:
    """Follow the handovers from the newest trusted epoch on, and trust the last one from now on.

    Raises:
        ControlError: the key directory is not on this machine or is damaged, or no server responds.
    """
    directory = key_directory(config)
    first = signing_files.read_membership(directory)
    known = signing_files.read_trust(directory, first)
    trusted = known[-1].state.membership if known else first

    def follow(server: int, client: ControlClient) -> list[Handover]:
        epochs = Epochs(trusted, Signatures(Ed25519Signer()))
        while data := client.call(Control.handover(epoch=epochs.membership.epoch, signed=True)):
            # A server may have stored a handover without the operator's signature. `believed` counts those.
            if not epochs.restore(decoded(data, Handover, server, AnyHandover)):
                hint = f"if all servers do, {directory} is not the key directory of this cell"
                raise InvalidAnswer(f"server {server} sent a handover that is not certified", hint)
        return epochs.handovers

    # If the cell has shrunk since the trusted epoch, all its servers together must suffice.
    needed = min(needed_count(config, trusted), len(config.server))
    if not (later := verdict.believed(ask_servers(config, follow), needed)):
        return trusted
    if os.access(directory, os.W_OK):
        signing_files.write_handovers(directory, [*known, *later])
    return later[-1].state.membership


def needed_count(config: Config, membership: Membership) -> int:
    """Return how many servers must agree, given the cell file; see `verdict.needed_count`."""
    return verdict.needed_count(config.cell.f, membership)


def give_command(config: Config, membership: Membership, command: Command | Reconfigure) -> int:
    """Sign a command and pass it to every server. Return the request's number; the caller watches for its effect.

    Raises:
        ControlError: the operator's key is not on this machine, or no server accepts the command.
    """
    return _submit(config, membership, (), command).number


def give_unordered(config: Config, membership: Membership, command: Command, slot: int) -> tuple[int, list[int]]:
    """Like `give_command`, for a snapshot of a halted cell. Also return the servers that take it at `slot`."""
    request, data, servers = _sign(config, membership, (), command)
    donors = ask_servers(config, Control.take_unordered(request=data, slot=slot), servers)
    return request.number, sorted(donors)


def give_request(config: Config, payload: bytes, limit_s: float, *, is_read: bool = False) -> tuple[Outcome, bytes]:
    """Have the service execute a request of the operator. Return the outcome and reply that `f + 1` servers confirm.

    If replies wait for a standby, so does this one (Y4), unless `is_read`.

    Raises:
        ControlError: as for `give_command`, or no result is confirmed after `limit_s`.
    """
    membership = current_membership(config)
    digest = _submit(config, membership, (payload,), None).digest
    results: dict[int, tuple[Outcome, bytes]] = {}
    """The servers' results that count."""
    held: dict[int, tuple[Outcome, bytes]] = {}
    """All results received, including those that still wait for the standby."""
    goals: dict[int, int] = {}
    """By server: the sequence number that the standby must have copied before that server's result counts."""

    def ask(server: int, client: ControlClient) -> tuple[Outcome, bytes] | None:
        if server not in held and (found := client.call(Control.result(request=digest))):
            held[server] = checked(found, tuple[Outcome, bytes], server)
        if (
            server in held
            and not is_read
            and (report := checked_report(client.call(Control.status()), server)).awaits_standby
        ):
            goal = goals.setdefault(server, report.delivered)
            if report.standby is None or report.standby.copied < goal:
                return None
        return held.get(server)

    def failure() -> str:
        is_held = goals.keys() - results.keys()
        return "the standby has not confirmed the request" if is_held else "too few servers report the same result"

    for _ in polls(limit_s, failure, "it may still be executed"):
        unanswered = membership.weights.keys() - results.keys()
        if not (waiting := [member.id for member in config.server if member.id in unanswered]):
            break
        with contextlib.suppress(ControlError):  # those that have answered are not asked again
            results |= {peer: found for peer, found in ask_servers(config, ask, waiting).items() if found}
        if (agreed := verdict.confirmed(results.values(), needed_count(config, membership))) is not None:
            return agreed
    raise RequestRefused("failed", "the servers report different results", "see `spare status`")


def _submit(
    config: Config, membership: Membership, operations: tuple[bytes, ...], command: Command | Reconfigure | None
) -> Request:
    request, data, servers = _sign(config, membership, operations, command)
    ask_servers(config, Control.submit(request=data), servers)
    return request


def _sign(
    config: Config, membership: Membership, operations: tuple[bytes, ...], command: Command | Reconfigure | None
) -> tuple[Request, bytes, list[int]]:
    """Return the request, its encoding, and the servers that respond."""
    directory = key_directory(config)
    signer = Ed25519Signer(signing_files.read_secrets(directory, OPERATOR))
    if not signer.can_sign(membership.operator):
        message = f"{signing_files.party_directory(directory, OPERATOR)} lacks the operator's current signing key"
        raise signing_files.SigningFileError(message, "run this command where the cell's keys were created")
    # The number must exceed the last one, even if that came from a machine whose clock is ahead.
    used = ask_servers(
        config, lambda server, client: checked_report(client.call(Control.status()), server).operator_number
    )
    number = max(time.time_ns() // 1000, reached(used.values(), needed_count(config, membership)) + 1)
    # Separate sessions keep a scheduled backup from superseding a reconfiguration.
    unsigned = Request(OPERATOR, int(not isinstance(command, Reconfigure)), number, 0, operations, command)
    request = Signatures(signer).signed_request(membership, unsigned)
    # The long list of retired keys would outgrow a control message, and each server can derive it.
    if isinstance(command, Reconfigure) and command.membership.retired == membership.retired_in(command.membership):
        request = msgspec.structs.replace(
            request, command=Reconfigure(msgspec.structs.replace(command.membership, retired=()))
        )
    return request, msgspec.msgpack.encode(request), list(used)
