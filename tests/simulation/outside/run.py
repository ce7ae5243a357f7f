"""One run: clients, gateways and remote sides under the faults that a seed selects, and then without faults."""

from collections.abc import Callable
from functools import partial
from random import Random
from typing import Any, NamedTuple

from exec_wrapper.adapters.daemons import rules
from exec_wrapper.protocol import outside_messages as m
from exec_wrapper.protocol.operator_requests import OUTBOX, OperatorRequest
from replica_manager.protocol.requests import Outcome
from replica_manager.proxy.gateway import core
from tests.simulation.outside import shop
from tests.simulation.outside.cell import Cell, Clock, Entry
from tests.simulation.outside.checker import Checker, Told
from tests.simulation.outside.shop import require

RATES = {
    **dict.fromkeys(["lost request", "late request", "lost reply", "void", "rewind"], 0.08),
    **dict.fromkeys(["leaked message", "forged message", "different replay", "direct client", "client leaves"], 0.2),
    **dict.fromkeys(["silent remote side", "unreachable remote side", "refused delivery"], 0.3),
    **dict.fromkeys(["killed gateway", "paused gateway"], 0.04),
    "gateway pauses after its claim": 0.2,
    "void resume": 0.7,
    "power cut": 0.015,
    "all gateways die": 0.02,
}
"""The probability of each fault at each opportunity, in the runs that have this kind of fault."""
EVENTS = (
    *RATES,
    *(f"reply: {state}" for state in (m.PARKED, m.BUSY, m.TAKEN, m.ENDED, m.ABANDONED, m.GONE, m.REFUSED)),
    *("effect abandoned", "effect sent after its request was abandoned", "hold ended without a gateway"),
    *("repeated delivery", "reply: renewed", "job", "dead job", "note: shunned", "note: restored", "no faults"),
    *("lost daemon", "task"),
)
"""What a campaign must reach."""
ORDERS = ("wp", "wmpm", "lwph", "wpp", "wpl")
OTHERS = ("w", "wm", "wh", "wf", "lw", "r", "r", "jwm", "jwp", "jlw", "jwc")
"""The steps of requests; see `shop._Shop`."""
SLOW_RELAY_SHARE = 0.1
"""A relay that takes its time is no fault, so it must cause no second copy."""
SETTLE_MS_MAX = 1_500_000


class Options(NamedTuple):
    orders: int
    others: int
    duration_ms: int
    """The clients arrive within this time. The faults go on for up to two more minutes."""
    gateways: int
    rates: dict[str, float]
    has_cold_replica: bool
    tasks: int = 0
    """With any, the shop has a daemon. A cold replica would not have kept it."""


def draw_options(seed: int) -> Options:
    random = Random(f"options {seed}")
    share = random.choice([0, 0.15, 0.15, 0.3, 0.3, 0.3, 0.6, 0.6])
    rates = {fault: rate for fault, rate in RATES.items() if random.random() < share}
    duration_ms = random.choice([200, 1500, 4000] * 4 + [45_000])  # The longest outlasts the pause before a probe.
    counts = random.randint(1, 3), random.randint(2, 5)
    return Options(*counts, duration_ms, random.randint(1, 2), rates, seed % 5 == 0, 3 if seed % 5 == 1 else 0)


def _may_hold(send: core.Send) -> bool:
    """Whether it goes to the side that requests call during a hold. A daemon's call holds no write (Z6)."""
    return isinstance(send.item, m.Call) and send.item.url.startswith(shop.PAY) and send.item.url != shop.TASK_PAYMENT


class _Gateway:
    """One life of a gateway process. A paused one handles its inputs late, and a dead one never."""

    def __init__(self, world: World) -> None:
        self.is_alive, self.is_stopped = True, False
        self.paused_until_ms = 0
        self.clients: set[str] = set()
        self._world = world
        self._timer_ms: int | None = None
        self._suspects_silence = False
        self.core = core.GatewayCore(
            self._seal, lambda: world.random.randbytes(8).hex(), True, True, world.clock.now_ms
        )
        self.input(lambda now_ms: None)

    def _seal(self, message: m.Message) -> bytes:
        self._world.checker.on_signed(self._world.clock.wall_us)
        return m.encode_message(message, self._world.clock.wall_us, shop.sign)

    def input(self, call: Callable[[int], object]) -> None:
        world, now_ms = self._world, self._world.clock.now_ms
        if self.is_alive and now_ms < self.paused_until_ms:
            world.clock.after(self.paused_until_ms - now_ms, partial(self.input, call))
        elif self.is_alive:
            call(now_ms)
            for output in self.core.take_output():
                self._carry_out(output)
            due_ms = self.core.next_timer_ms
            if due_ms is not None and not self.core.open_count and now_ms > world.options.duration_ms:
                due_ms += 1000 * min(now_ms // 2000, 20)  # A late timer is no fault, and idle polls are most of a run.
            if due_ms is not None and (self._timer_ms is None or due_ms < self._timer_ms):
                self._timer_ms = due_ms
                world.clock.after(max(due_ms - now_ms, 0), partial(self._on_timer, due_ms))

    def _on_timer(self, due_ms: int) -> None:
        if due_ms == self._timer_ms:
            self._timer_ms = None
            self.input(self.core.on_timer)

    def _carry_out(self, output: core.Output) -> None:
        world = self._world
        if isinstance(output, core.Order):
            world.cell.submit(output.payload, partial(self._on_decided, output.ticket))
        elif isinstance(output, core.Send):
            require(
                not (output.kind == m.EFFECT and self._suspects_silence and _may_hold(output)),
                "a silent side stops writes again",
            )
            delay_ms, result = world.remote(output)
            world.clock.after(delay_ms, partial(self.input, partial(self._on_sent, output, result)))
            world.disturb(self)
        elif isinstance(output, core.Reply):
            self.clients.remove(str(output.token))
            world.tell(str(output.token), output.outcome, output.reply, is_from_gateway=True)
        else:
            world.events.add("note: " + output.kind)

    def _on_decided(self, ticket: int, outcome: Outcome, reply: bytes) -> None:
        self._world.disturb(self)
        if b'\r\n["effect"' in reply and self._world.happens("gateway pauses after its claim"):
            self.paused_until_ms = self._world.clock.now_ms + 100_000
        self.input(partial(self.core.on_decided, ticket, outcome, reply))

    def _on_sent(self, send: core.Send, result: m.Answer | core.Failure, now_ms: int) -> None:
        is_silent = isinstance(result, core.Failure) and result.may_be_sent
        if _may_hold(send):
            self._suspects_silence = is_silent or (self._suspects_silence and send.kind != m.PROBE)
        self.core.on_sent(send.ticket, result, now_ms)


class World:
    def __init__(self, seed: int, options: Options, trace: Callable[[str], None] | None) -> None:
        self.options = options
        self.random = Random(seed)
        self.clock = Clock()
        self.events: set[str] = set() if options.rates else {"no faults"}
        self.checker = Checker(self.events)
        daemon = shop.Daemon() if options.tasks else None
        self.cell = Cell(
            self.clock, self.random, self.happens, self._leak, self._on_stable, options.has_cold_replica, daemon
        )
        self._trace = trace
        self._rates = dict(options.rates)
        self._actions: dict[str, tuple[str, str]] = {}
        self._gateways = [_Gateway(self) for _ in range(options.gateways)]

    def run(self) -> None:
        options, random = self.options, self.random
        actions = random.choices(ORDERS, k=options.orders) + random.choices(OTHERS, k=options.others)
        for action in actions + ["d"] * options.tasks:
            self.clock.after(random.randrange(options.duration_ms), partial(self._request, action))
        self.clock.after(options.duration_ms + random.choice([1000, 10_000, 120_000]), self._rates.clear)
        self.clock.run_until(options.duration_ms + 100)
        while not self._is_settled():
            require(self.clock.now_ms < options.duration_ms + SETTLE_MS_MAX, "the work does not end")
            if any(key.startswith("failed.") for key in self.cell.stable.records):
                self.cell.submit(OperatorRequest(OUTBOX, "retry", ["failed"]).encode(), lambda *_: None)
            if options.tasks and not self._rates:
                self._stop_daemon()
            self.clock.run_until(self.clock.now_ms + 500 + self.clock.now_ms // 10)
        self.checker.at_end(self.cell.stable, not options.rates)
        if not options.rates:
            require(all(told.is_success for told in self.checker.told.values()), "a request failed without a fault")
            life = rules.read_life(self.cell.stable.records, shop.DAEMON)
            require(not (life.history or life.failures), "the daemon was not stopped gracefully")

    def _stop_daemon(self) -> None:
        """Stop the gateways if only the daemon is left. Start them again if a late request has brought more work."""
        for gateway in self._gateways:
            if self._is_settled(but_daemon=True):
                gateway.is_stopped = True
                gateway.core.stop()
            elif gateway.is_stopped and not gateway.core.open_count:
                self._kill(gateway, 0)

    def _is_settled(self, but_daemon: bool = False) -> bool:
        rows, records = self.cell.stable
        return (
            (but_daemon or not (self.cell.open_count or any(one.core.open_count for one in self._gateways)))
            and all(key.startswith(("ended.", "daemon.")) for key in records)
            and not any(key.startswith(("job ", "task ")) for key in rows)
            and all(one.is_alive and not one.clients for one in self._gateways)
        )

    def happens(self, fault: str) -> bool:
        if fault not in self._rates or self.random.random() >= self._rates[fault]:
            return False
        self.events.add(fault)
        self._log(fault)
        return True

    def _log(self, text: str) -> None:
        if self._trace:
            self._trace(f"{self.clock.now_ms:7} {text}")

    def _on_stable(self, before: shop.State, entry: Entry) -> None:
        if self._trace:
            is_message = entry.payload.startswith(m.MESSAGE_START)
            shown = m.decode_message(entry.payload, lambda *_: True) if is_message else entry.payload
            status = m.read_status(entry.result.reply)
            self._log(
                f"stable: {shown and shown[: 4 if is_message else 24]!r} -> {status or entry.result.reply[:12]!r}"
            )
        self.checker.on_stable(before, entry)

    # -- clients -----------------------------------------------------------------------------------------------

    def _request(self, action: str) -> None:
        tag = f"t{len(self._actions)}"
        method = "GET" if action == "r" or self.random.random() < 0.15 else "POST"
        self._actions[tag], payload = (method, action), shop.request(method, action, tag)
        gateway = self.random.choice(self._gateways)
        if not gateway.is_alive or self.happens("direct client"):
            self.cell.submit(payload, partial(self.tell, tag))
            return
        gateway.clients.add(tag)
        gateway.input(partial(self._arrive, gateway, tag, payload))

    def _arrive(self, gateway: _Gateway, tag: str, payload: bytes, now_ms: int) -> None:
        gateway.core.submit(tag, payload, now_ms)
        if self.happens("client leaves"):
            self.clock.after(self.random.randrange(300), partial(gateway.input, partial(self._leave, gateway, tag)))

    @staticmethod
    def _leave(gateway: _Gateway, tag: str, now_ms: int) -> None:
        gateway.clients.discard(tag)
        gateway.core.forget(tag)

    def tell(self, tag: str, outcome: Outcome, reply: bytes, is_from_gateway: bool = False) -> None:
        self._log(f"{tag} is told {outcome.name} {reply[:40]!r}")
        require(tag not in self.checker.told, f"{tag} got two replies")
        method, action = self._actions[tag]
        self.checker.told[tag] = Told(action, outcome, reply, is_from_gateway, method == "GET")

    # -- remote sides ------------------------------------------------------------------------------------------

    def remote(self, send: core.Send) -> tuple[int, m.Answer | core.Failure]:
        """Return how long a `Send` takes, and its result."""
        self._log(f"sent: {send}")
        item, delay_ms = send.item, self.random.randrange(10, 400)
        if self.happens("unreachable remote side"):
            return delay_ms, core.Failure("the connection was refused")
        if send.kind != m.PROBE:
            self.checker.on_sent(send, self.cell.stable)
        if self.happens("silent remote side"):
            return shop.CALL_TIMEOUT_MS, core.Failure("no answer", may_be_sent=True)
        if send.kind in (m.LOOKUP, m.PROBE):
            return delay_ms, m.Answer(200, [], b"%d" % self.clock.wall_us)
        if isinstance(item, m.Call) and send.kind == m.EFFECT:
            self.checker.accepted.add(item.body.decode())
            return delay_ms, m.Answer(200, [], item.body)
        name, recipients = (item.data, item.recipients) if isinstance(item, m.Mail) else (item.body, [""])
        if send.kind == m.MAIL and self.random.random() < SLOW_RELAY_SHARE:
            delay_ms = self.random.randrange(m.LEASE_MS // 2, 2 * m.LEASE_MS)
        refused = recipients[-1:] if self.happens("refused delivery") else []
        self.checker.deliveries.update((name.decode(), one) for one in recipients if one not in refused)
        if refused:
            return delay_ms, core.Failure("refused", self.random.random() < 0.5, recipients=[*filter(None, refused)])
        return delay_ms, m.Answer(200)

    # -- faults ------------------------------------------------------------------------------------------------

    def _leak(self, payload: bytes) -> None:
        """A faulty replica sees each message, even a void one, and can pass it to a client."""
        if not payload.startswith(m.MESSAGE_START):
            return
        if self.happens("leaked message"):
            delay_ms = self.random.choice([0, 100, 400, 3000, 50_000, 80_000])
            self.clock.after(delay_ms, partial(self.cell.submit, payload, lambda *_: None))
        if b'["claim"' in payload and self.happens("forged message"):
            claim = m.decode_message(payload, lambda *_: True)
            assert claim is not None
            resume = claim._replace(kind=m.RESUME, answer=m.pack(m.Answer(200, [], b"0")))
            self.cell.submit(
                m.encode_message(resume, self.clock.wall_us, partial(shop.sign, key=b"x")), lambda *_: None
            )

    def disturb(self, gateway: _Gateway) -> None:
        """Called before a gateway learns an outcome, and after it has sent something outside."""
        if not (self._rates and gateway.is_alive):
            return
        if self.happens("killed gateway"):
            self._kill(gateway, self.random.choice([100, 2000, 20_000]))
        elif self.happens("paused gateway"):
            gateway.paused_until_ms = self.clock.now_ms + self.random.choice([1500, 20_000, 100_000])
        elif self.happens("power cut"):
            duration_ms = self.random.choice([2000, 2000, 80_000])
            self.cell.cut_power(duration_ms)
            if self.random.random() < 0.5:
                self._kill(gateway, duration_ms)
        elif self.happens("all gateways die"):
            for one in self._gateways:
                self._kill(one, 250_000)
            for delay_ms in range(5000, 250_000, 25_000):
                self.clock.after(delay_ms, partial(self._request, self.random.choice(["wp", "wp", "lw", "r"])))

    def _kill(self, gateway: _Gateway, duration_ms: int) -> None:
        def restart() -> None:
            self._gateways[self._gateways.index(gateway)] = _Gateway(self)

        if gateway.is_alive:
            gateway.is_alive = False
            self.clock.after(duration_ms, restart)


def run_seed(seed: int, trace: Callable[[str], None] | None = None, options: Options | None = None) -> dict[str, Any]:
    """Run one seed, and return the events that occurred and the number of recorded payments."""
    world = World(seed, options or draw_options(seed), trace)
    try:
        world.run()
    except Exception as error:
        error.add_note(f"repeat with: python -m tests.simulation.outside --seed {seed} --trace")
        raise
    paid = sum(key.startswith("paid ") for key in world.cell.stable.rows)
    return {"events": sorted(world.events), "paid": paid}
