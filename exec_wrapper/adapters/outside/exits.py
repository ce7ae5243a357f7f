"""Hands the mail and the calls that arrive at the terminator to the request that is being executed.

Without such a request they are refused, because no vote would cover them: between requests, during a warm-up, and in a
lane, whose request is then executed again as a write.
"""

import logging
import pwd
import socket
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from pathlib import Path
from urllib.parse import urlsplit

from exec_wrapper.adapters.errors import Parked
from exec_wrapper.adapters.http.client_address import add_peer
from exec_wrapper.adapters.outside import addresses
from exec_wrapper.adapters.outside import execution as executions
from exec_wrapper.adapters.outside.calls import OpenCall, speak_http
from exec_wrapper.adapters.outside.mail import (
    RECIPIENTS_MAX,
    Rejection,
    can_be_address,
    is_local,
    speak_sendmail,
    speak_smtp,
)
from exec_wrapper.adapters.outside.sendmail_program import SOCKET_NAME
from exec_wrapper.adapters.outside.stream import Dialogue, Stream
from exec_wrapper.adapters.outside.terminator import Address, Speak, Terminator, close_other_ports, require_own_network
from exec_wrapper.adapters.shim import Shim
from exec_wrapper.adapters.strays import MEMORY_S
from exec_wrapper.protocol import outside_messages as m
from exec_wrapper.protocol.description import Description
from exec_wrapper.protocol.other_protocols import BY_PORT
from exec_wrapper.protocol.wire import (
    BACKGROUND_SKIPPED,
    OUTBOX_FULL,
    REFUSED_ATTEMPT,
    STRAY_CHANGE,
    UNLISTED_CALL,
    Notice,
)

_logger = logging.getLogger(__name__)

_NOTICES_MAX = 64
_LOGGED_BYTES_MAX = 4096
_NO_REQUEST = "Only a request that the cell has ordered can send mail or call another host"


class ServiceExits:
    """Implements `service.Exits`. The methods whose names begin with `_take` run under the terminator's lock."""

    def __init__(self, description: Description, shim: Shim, refuse_reads: Callable[[], bool]) -> None:
        """Start listening. `refuse_reads` is `Lanes.refuse`.

        Raises:
            StartFailed: an address or the certificate is unusable.
        """
        self._item_bytes_max = m.ITEM_BYTES_MAX
        self.has_used_workers = False
        """A process may remember an answer or a TLS setup, which the same process of another replica does not."""
        self._shim, self._refuse_reads = shim, refuse_reads
        self._listed_hosts = {urlsplit(rule.url).hostname for rule in description.outside}
        self._calls_any_host = description.calls_any_host
        self._notices: deque[Notice] = deque(maxlen=_NOTICES_MAX)
        """Not those of the adapter, so that a request with many unlisted calls cannot displace an alarm."""
        self._execution: executions.Execution | None = None
        self._open_calls: list[OpenCall] | None = None
        self._silent_until_s = 0.0
        self._has_parked = False
        """The processes of a parked request may have sent further calls before they were killed."""
        tcp = addresses.tcp_addresses(description)
        if description.has_own_network:
            require_own_network()
            add_peer()
        # At the addresses in `greeting`, the server speaks first. At those in `waiting`, the client does.
        greeting: dict[Address, Speak] = {
            Path(description.run_directory, SOCKET_NAME): partial(self._take_mailer, speak_sendmail),
            **{address: partial(self._take_mailer, speak_smtp) for address in tcp if address == addresses.SMTP},
        }
        for_calls = [address for address in tcp if address not in greeting]
        waiting: dict[Address, Speak] = {address: partial(self._take_caller, address[1]) for address in for_calls}
        every_name_at = description.outside_address if waiting and description.calls_any_host else ""
        if every_name_at:
            close_other_ports(every_name_at, [port for host, port in tcp if host == every_name_at])
        # Go resolves names without the C library, so the shim cannot report them.
        on_unknown = shim.note_unknown_host if description.go_programs and description.has_own_network else None
        self._terminator = Terminator(greeting, waiting, description.outside_certificate, every_name_at, on_unknown)
        self._alarm, self._trigger = socket.socketpair()
        self.alarms: Sequence[int] = [self._alarm.fileno()] if waiting else []

    def close(self) -> None:
        """Stop listening."""
        self._terminator.close()
        self._alarm.close()
        self._trigger.close()

    def limit_items(self, result_bytes_max: int) -> None:
        """Refuse a mail or a call that would not fit the reply to its claim, together with its envelope or head."""
        self._item_bytes_max = min(m.ITEM_BYTES_MAX, result_bytes_max * 3 // 4)

    @contextmanager
    def open_for(self, execution: executions.Execution, calls: list[OpenCall] | None = None) -> Iterator[None]:
        """Pass what arrives during the block to `execution`. With `calls`, one that needs an answer is added there.

        Raises:
            Parked: the execution has stopped at a call.
        """
        self.forget_callers()
        self._execution, self._open_calls = execution, calls
        try:
            yield
        finally:
            with self._terminator.lock:
                self._execution = self._open_calls = None
                self._has_parked = execution.stopped_at is not None
            if execution.stopped_at is not None:
                self._alarm.recv(1)
        if execution.stopped_at is not None:
            raise Parked

    def forget_callers(self) -> None:
        """Call this once the processes of a parked request are killed."""
        if self._has_parked:
            self._terminator.serve()
            self._has_parked = False

    def check(self) -> None:
        if self._execution is not None and self._execution.stopped_at is not None:
            raise Parked

    def serve(self) -> int:
        step_count = self._terminator.serve()
        self.check()
        return step_count

    def silent(self) -> AbstractContextManager[bool]:
        """Answer nothing during the block, so that the moment of an answer cannot differ between replicas."""
        return self._terminator.lock

    def answer(self, call: OpenCall, answer: m.Answer) -> None:
        """Send a daemon the answer to an open call."""
        call.answer = answer
        self._terminator.wake()

    def refuse_call(self, call: m.Call, cause: str) -> m.Answer:
        """Report that a call of background work cannot be made, and return its answer."""
        text = f"{urlsplit(call.url).netloc} was not called, because {cause}"
        self._notices.append(Notice(BACKGROUND_SKIPPED, text))
        return m.error_answer(503, "call-not-made", f"The call was not made, because {cause}.")

    def take_notices(self) -> list[Notice]:
        """Return what was refused, once. The method of a call is unknown if no rule names its host."""
        host, _, port = self._shim.take_unknown_host().rpartition(":")
        if host and not self._is_listed(host.lower()):  # Such a name fails only in a look-up for IPv6.
            shown = "" if port in ("80", "443") or not port.isdigit() else ":" + port
            scheme = "http" if port == "80" else BY_PORT.get(int(shown[1:] or 0), "https").lower()
            self._notices.append(Notice(UNLISTED_CALL, f"* {scheme}://{host}{shown}/"))
        return [self._notices.popleft() for _ in range(len(self._notices))]

    def _is_listed(self, host: str) -> bool:
        return host in self._listed_hosts or (self._calls_any_host and m.is_public_name(host))

    def _take_mailer(self, speak: Callable[..., Dialogue], stream: Stream, _uses_tls: bool) -> Dialogue:
        return speak(stream, self._take_mail, self._item_bytes_max)

    def _take_caller(self, port: int, stream: Stream, uses_tls: bool) -> Dialogue:
        self.has_used_workers |= uses_tls and (self._open_calls is None or self._shim.has_server_called)
        return speak_http(stream, "https" if uses_tls else "http", port, self._take_call, self._item_bytes_max)

    def _take_mail(self, sender: str, recipients: Sequence[str], data: bytes) -> Rejection | None:
        # `sendmail` cannot refuse a single recipient. One that is not valid fails in the outbox instead.
        if not (any(map(can_be_address, recipients)) and can_be_address(sender or "nobody")):
            return Rejection("The mail has no recipient, or an address that is not valid", is_temporary=False)
        if len(recipients) > RECIPIENTS_MAX:
            return Rejection(f"A mail may have at most {RECIPIENTS_MAX} recipients", is_temporary=False)
        local = [recipient for recipient in recipients if is_local(recipient, sender, _is_user)]
        if local:  # No relay could deliver it, so it would fail, and stay in the outbox.
            _logger.warning("mail for %r: %r", ", ".join(local), data[:_LOGGED_BYTES_MAX].decode(errors="replace"))
            recipients = [recipient for recipient in recipients if recipient not in local]
            if not recipients:
                return None
        if self._execution is None:
            self._refuse("send mail")
            return Rejection(_NO_REQUEST, is_temporary=True)
        if self._execution.send_mail(m.Mail(sender, recipients, data)):
            return None
        self._notices.append(Notice(OUTBOX_FULL, f"a mail from {sender}"))
        return Rejection("The outbox is full; see `spare outbox list`", is_temporary=True)

    def _take_call(self, call: m.Call) -> m.Answer | OpenCall | None:
        """Return the answer to a call, an `OpenCall` if a daemon must wait for it, or None if the request is parked."""
        execution = self._execution
        if execution is None:
            self._refuse("call " + urlsplit(call.url).netloc)  # The path of a webhook is often its secret.
            return m.error_answer(503, "no-request", _NO_REQUEST + ". The call was not made.")
        if execution.stopped_at is not None:
            return None
        answered = execution.call(call)
        if self._open_calls is not None and execution.stopped_at is not None:
            opened, execution.stopped_at = OpenCall(*execution.stopped_at), None
            if self._shim.has_server_called:  # The server cannot stay blocked until a later run.
                cause = "the server made the call for a daemon; request that page with [[periodic]]"
                return self.refuse_call(call, cause)
            self._open_calls.append(opened)
            return opened
        self.has_used_workers |= execution.has_called and self._open_calls is None
        if answered is None:
            self._trigger.send(b"!")  # Wakes the thread that waits for the service's reply.
            return None
        if answered.context is not None:
            self._shim.switch(answered.context.timestamp_us, answered.context.seed)
        elif answered.answer is executions.UNLISTED:
            self._notices.append(Notice(UNLISTED_CALL, call.describe()))
        elif answered.answer is executions.OUTBOX_FULL:
            self._notices.append(Notice(OUTBOX_FULL, call.describe()))
        return answered.answer

    def _refuse(self, attempt: str) -> None:
        """Report a mail or a call that came without a request, unless a parked request or a read has caused it."""
        if self._has_parked or self._refuse_reads():
            return
        moment = "during a warm-up" if self._shim.is_open else "between requests"
        text = REFUSED_ATTEMPT + f"{attempt} {moment}, which was refused"
        _logger.warning("%s", text)
        if not self._shim.is_open and time.monotonic() >= self._silent_until_s:
            self._silent_until_s = time.monotonic() + MEMORY_S
            self._notices.append(Notice(STRAY_CHANGE, text))


def _is_user(name: str) -> bool:
    try:
        return bool(pwd.getpwnam(name))
    except (KeyError, ValueError):
        return False
