"""Carries out the core's `Send`: applies the guards and the rate limits, sends, and counts the result.

All this runs in a thread with its own event loop. A TLS handshake or a large mail therefore does not delay clients, and
the thread stays in the machine's network when the proxy enters the namespace of a one-machine cell.
"""

import asyncio
import threading
import time
from collections.abc import Collection, Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from urllib.parse import urlsplit

from exec_wrapper.protocol import outside_messages as m
from exec_wrapper.protocol.description import ANY_HOST
from images.services.gateway import GatewaySettings
from images.services.schema import Outside
from replica_manager.proxy.gateway import guards
from replica_manager.proxy.gateway.any_host import Resolver, Turns
from replica_manager.proxy.gateway.connections import Resolve, tls_context
from replica_manager.proxy.gateway.core import Failure, Send
from replica_manager.proxy.gateway.http_sender import send_call
from replica_manager.proxy.gateway.mail_sender import Relay
from replica_manager.proxy.gateway.metrics import GatewayMetrics

DELIVERY_S, TOKEN_WAIT_S = 45, 5
"""How long a deferred call or a connection to the relay may take, and how long an item waits for its rate limit."""
NOT_DURABLE = 'effects need durability = "sync" in [cell], or a power cut could repeat them'
_NO_RULE = "none"
_TRY_AGAIN = (408, 425, 429)

Result = m.Answer | Failure


class Sender:
    """The only part of the gateway that uses API keys and passwords."""

    def __init__(
        self,
        settings: GatewaySettings,
        metrics: GatewayMetrics,
        *,
        is_durable: bool,
        cell: Collection[guards.IpAddress] = (),
    ) -> None:
        """`is_durable` says whether the cell syncs its log before it replies. `cell` has the addresses of its hosts."""
        self._settings, self._metrics, self._is_durable = settings, metrics, is_durable
        mail = settings.mail
        ca_files = {remote.ca_file for remote in (mail, *settings.outside) if remote is not None}
        self._tls = {name: tls_context(None if name is None else settings.authorities[name]) for name in ca_files}
        self._limits: dict[tuple[str, int], guards.RateLimit] = {}
        self._resolver, self._turns = Resolver(cell), {m.LOOKUP: Turns(), m.DEFERRED: Turns()}
        self._relay: Relay | None = None
        if mail is not None and mail.relay is not None:
            site_host = urlsplit(settings.url).hostname or "localhost"
            self._relay = Relay(mail, self._secret(mail.password), self._tls[mail.ca_file], site_host)

    @contextmanager
    def running(self) -> Iterator[None]:
        """Run the thread, in the caller's current network namespace. At the end, unfinished sends are cancelled."""
        self._loop, ended = asyncio.new_event_loop(), asyncio.Event()

        def run() -> None:
            with asyncio.Runner(loop_factory=lambda: self._loop) as runner:
                runner.run(ended.wait())

        thread = threading.Thread(target=run, name="gateway-sender", daemon=True)
        thread.start()
        try:
            yield
        finally:
            self._loop.call_soon_threadsafe(ended.set)
            thread.join(1)  # A name look-up cannot be cancelled.

    def send(self, send: Send) -> Future[Result]:
        """Start to send. Any thread may call this."""
        return asyncio.run_coroutine_threadsafe(self._send(send), self._loop)

    async def _send(self, send: Send) -> Result:
        started_s, name, result_name = time.monotonic(), _NO_RULE, ""
        result: Result
        try:
            if isinstance(send.item, m.Mail):
                name = m.MAIL
                result = await self._send_mail(send.item, send.key)
            else:
                rule = guards.find_rule(self._settings.outside, send.kind, send.item)
                name = rule.url
                if rule.url == ANY_HOST:
                    result = await self._send_to_any_host(send.item, rule, send)
                elif send.kind == m.PROBE:
                    result = await self._call(guards.probe_request(rule), rule, rule.timeout_s, None)
                else:
                    result = await self._send_call(send.item, rule, send.key, rule.url)
        except guards.Refused as refusal:
            result, result_name = Failure(str(refusal), is_permanent=True), "refused"
        except guards.Limited as limit:
            result, result_name = Failure(str(limit)), "rate_limited"
        except Exception as error:  # noqa: BLE001 - one odd item must not end the gateway at every attempt
            result = Failure(f"the gateway has failed with {type(error).__name__}", may_be_sent=True)
        if not result_name:
            result_name = "sent" if isinstance(result, m.Answer) else "unknown" if result.may_be_sent else "failed"
        self._metrics.sends.labels(name, send.kind, result_name).inc()
        self._metrics.send_seconds.labels(name, send.kind).observe(time.monotonic() - started_s)
        return result

    async def _send_mail(self, mail: m.Mail, key: str) -> Result:
        settings = self._settings.mail
        assert settings is not None and self._relay is not None, "without a relay, the core claims no mail"  # noqa: PT018
        mail = guards.outgoing_mail(mail, settings.senders, key, time.time())
        await self._wait_for_token("[mail]", settings.per_minute, TOKEN_WAIT_S)
        return await self._relay.send(mail, DELIVERY_S)

    async def _send_to_any_host(self, call: m.Call, rule: Outside, send: Send) -> Result:
        own, limit = guards.rule_for_host(rule, send.kind, call), f"the {send.kind} rule for any host"
        async with self._turns[send.kind].take(urlsplit(own.url).netloc):
            return await self._send_call(call, own, send.key, limit, self._resolver.resolve)

    async def _send_call(
        self, call: m.Call, rule: Outside, key: str, limit: str, resolve: Resolve | None = None
    ) -> Result:
        if rule.kind == m.EFFECT and not self._is_durable:
            raise guards.Refused(NOT_DURABLE)
        secret, is_deferred = self._secret(rule.secret), rule.kind == m.DEFERRED
        request = guards.rebuild_call(call, rule, secret, key)
        await self._wait_for_token(limit, rule.per_minute, TOKEN_WAIT_S if is_deferred else 0)
        timeout_s = min(rule.timeout_s, DELIVERY_S) if is_deferred else rule.timeout_s
        result = await self._call(request, rule, timeout_s, resolve)
        if isinstance(result, Failure):
            return result
        if is_deferred and result.status >= 300:
            is_permanent = result.status < 500 and result.status not in _TRY_AGAIN
            return Failure(f"{urlsplit(rule.url).hostname} answers with status {result.status}", is_permanent)
        return guards.rebuild_answer(result, secret)

    async def _call(self, request: guards.Request, rule: Outside, timeout_s: float, resolve: Resolve | None) -> Result:
        """A rule that names the site itself may reach this host, since a front runs the gateway."""
        is_site = resolve is None and urlsplit(rule.url).hostname == urlsplit(self._settings.url).hostname
        return await send_call(request, rule, self._tls[rule.ca_file], timeout_s, resolve, may_be_own=is_site)

    async def _wait_for_token(self, name: str, per_minute: int, wait_s_max: float) -> None:
        limit = self._limits.setdefault((name, per_minute), guards.RateLimit(per_minute))
        wait_s = limit.reserve(time.monotonic(), wait_s_max)
        if wait_s is None:
            raise guards.Limited(f"{name} has reached per_minute = {per_minute}")
        await asyncio.sleep(wait_s)

    def _secret(self, name: str | None) -> str | None:
        return None if name is None else self._settings.secrets[name]
