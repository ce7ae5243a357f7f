"""Sends seeded requests through `WriteGroups` to real adapters, and repeats those that had an effect one by one.

Two active replicas get the envelopes, and this module settles their votes as a best-effort cell does. A reference gets
each answered member alone, with the same time and seed, and must give the same reply. A passive replica applies the
updates. All four must end with the same rows and files.
"""

import random
from collections import Counter, deque
from collections.abc import Callable
from functools import partial

from exec_wrapper.adapters.http.runner import member_contexts
from exec_wrapper.protocol import groups
from exec_wrapper.protocol import outside_messages as m
from exec_wrapper.protocol.description import OUTSIDE_STORE
from exec_wrapper.protocol.operator_requests import SCHEDULE, OperatorRequest
from exec_wrapper.service_adapter import RequestContext, SequencedUpdate
from replica_manager.intake.write_groups import OnDecided, WriteGroups
from replica_manager.protocol.requests import Outcome
from tests.exec_wrapper.adapters.outside.replicas import HOOK, LOOKUP, Cell, Replica, request

RESULT_BYTES_MAX = 1 << 20
TIMEOUT_MS = 5000
INSERT = "sql('INSERT INTO t VALUES ({n}, random())')"
ORDINARY = {
    "insert": INSERT + ", sql('SELECT count(*), sum(n) FROM t')",
    "delete": "sql('DELETE FROM t WHERE n % 5 = {n} % 5')",
    "file": "write('f%d' % ({n} % 3), (time.time(), uuid.uuid4()))",
    "rename": "os.rename(DATA / 'f0', DATA / 'f1')",
    "look": "[(one.name, one.stat().st_size, one.stat().st_mtime) for one in DATA.iterdir()], time.time_ns()",
    "mail": INSERT + ", smtp()",
    "hook": f"call('{HOOK}', 'n={{n}}')",
    "late": "in_thread(lambda: write('late', {n}))",
}
UNUSUAL = {
    "unsupported": INSERT + ", os.mkfifo(DATA / 'fifo')",
    "crash": INSERT + ", os._exit(1)",
    "park": INSERT + f", call('{LOOKUP}')",
    "own reply": INSERT + ", str(DATA)",
    "own reply only": "str(DATA)",
    "own update": "write('own', DATA)",
    "large reply": INSERT + ", 'x' * 400_000",
    "huge reply": INSERT + ", 'x' * 1_100_000",
    "large update": "write('large%d' % ({n} % 2), os.urandom(300_000).hex())",
    "huge update": "write('huge', 'x' * 1_100_000)",
    "slow": INSERT + ", time.sleep(0.3)",
    "hang": INSERT + ", time.sleep(3600)",
}
OUTCOMES = {"own reply": Outcome.DISPUTED, "own reply only": Outcome.DISPUTED, "own update": Outcome.VOID}


class Checker:
    def __init__(self, cell: Cell) -> None:
        replicas = [cell.start(cell.describe(request_timeout_ms=TIMEOUT_MS)) for _ in range(4)]
        for replica in replicas:
            replica.limit_results(RESULT_BYTES_MAX)
        *cell.active, self._reference, self._passive = replicas
        self._cell = cell
        self._replies: dict[bytes, bytes] = {}
        """What the reference has replied to each request."""
        self._count = 0
        self.seen: Counter[str] = Counter()
        self._order(request("sql('CREATE TABLE t (n, r)')"))

    def run(self, seed: int, unusual: list[str]) -> None:
        """Send a burst of ordinary requests with the `unusual` ones among them, and a forged envelope."""
        draw = random.Random(seed)
        kinds = [*draw.choices(list(ORDINARY), k=draw.randint(2, 8)), *unusual]
        draw.shuffle(kinds)
        ordered: deque[tuple[bytes, OnDecided]] = deque()
        timers: list[Callable[[], None]] = []
        answered: list[bytes] = []
        intake = WriteGroups(lambda: True, lambda: 0, lambda _, action: timers.append(action))
        for kind in ["insert", *kinds]:
            self._count += 1
            payload = request((ORDINARY | UNUSUAL)[kind].format(n=self._count) + f" # {self._count}")
            intake.submit(payload, lambda *sent: ordered.append(sent), partial(self._judge, answered, kind, payload))
        while ordered or timers:
            if ordered:
                payload, on_decided = ordered.popleft()
                on_decided(*self._order(payload))
            else:
                timers.pop()()
        assert len(answered) == len(set(answered)) == len(kinds) + 1, "each request has one outcome"
        self._forge(draw)
        self._compare_states()

    def _judge(self, answered: list[bytes], kind: str, payload: bytes, outcome: Outcome, reply: bytes) -> None:
        answered.append(payload)
        assert outcome is OUTCOMES.get(kind, Outcome.ANSWERED), f"{kind} has ended as {outcome.name}"
        if kind == "park":  # Its id depends on the sequence number.
            assert m.read_status(reply).state == m.read_status(self._replies[payload]).state == m.PARKED
        elif outcome is Outcome.ANSWERED:
            assert reply == self._replies[payload], f"{kind} has another reply than alone"

    def _order(self, payload: bytes) -> tuple[Outcome, bytes]:
        self._cell.now_us += 10_000
        context = self._cell.context()
        first, second = (replica.execute(payload, context) for replica in self._cell.active)
        members = groups.decode_envelope(payload)
        if first.update != second.update:
            self.seen["void groups"] += bool(members)
            for replica in self._cell.active:
                replica.rewind(context.sequence)
            return Outcome.VOID, b""
        updates = [SequencedUpdate(context.sequence, first.update)] if first.update else []
        self._passive.apply_updates(updates, context.sequence)
        if members is None:
            self._repeat(payload, context)
        else:
            count = len(groups.decode_replies(first.reply))
            self.seen["whole groups" if count == len(members) else "cut groups" if count else "undone groups"] += 1
            for member, own in zip(members[:count], member_contexts(context, len(members)), strict=False):
                self._repeat(member, own)
        return (Outcome.ANSWERED, first.reply) if first == second else (Outcome.DISPUTED, b"")

    def _repeat(self, payload: bytes, context: RequestContext) -> None:
        assert payload not in self._replies, "a request takes effect once"
        own = context._replace(sequence=self._reference.cursor())
        self._replies[payload] = self._reference.execute(payload, own).reply

    def _forge(self, draw: random.Random) -> None:
        member = request("write('forged')")
        valid = groups.encode_envelope([member, member])
        intruders = [OperatorRequest(SCHEDULE).encode(), m.MESSAGE_START + b"\r\n", valid]
        for forged in (
            groups.encode_envelope([member, draw.choice(intruders)]),
            groups.encode_envelope([member] * (groups.MEMBERS_MAX + 1)),
            valid[: -draw.randint(1, len(member))],
            valid + b"x",
        ):
            reply, update = self._cell.order(forged)
            assert (reply[:12], update) == (b"HTTP/1.1 400", b"")

    def _compare_states(self) -> None:
        first, second = self._cell.active
        assert first.state() == second.state() == self._passive.state()
        assert _content(first) == _content(self._reference)


def _content(replica: Replica) -> tuple[dict[str, bytes], Counter[str]]:
    """Return the service's data, and the number of outside records by kind. Their ids depend on sequence numbers."""
    state = replica.adapter._state
    data = {label: value for label, value in state.describe_state(replica.state()) if OUTSIDE_STORE not in label}
    return data, Counter(key.partition(".")[0] for key in state.stores[OUTSIDE_STORE])
