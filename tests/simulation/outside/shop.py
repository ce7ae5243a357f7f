"""A deterministic shop, and the adapter's part in running it: what `GenericAdapter` does with the ledger's decisions.

The database is a dictionary. Each request has a unique tag, which appears in every row and call that it causes.
"""

import json
from hashlib import blake2b
from typing import NamedTuple

from exec_wrapper.adapters.daemons import rules
from exec_wrapper.adapters.daemons.rules import Step
from exec_wrapper.adapters.daemons.runs import is_for_daemon
from exec_wrapper.adapters.http.framings import rewrite_reply
from exec_wrapper.adapters.outside.execution import Execution, Job
from exec_wrapper.adapters.outside.ledger import Ledger, Verdict
from exec_wrapper.adapters.outside.records import new_id
from exec_wrapper.protocol import http_messages as http
from exec_wrapper.protocol import outside_messages as m
from exec_wrapper.protocol.description import OutsideRule
from exec_wrapper.protocol.wire import CONTINUATION_PREFIX, DAEMON_LOST
from exec_wrapper.service_adapter import RequestContext

PAY, TOKEN, HOOK = "https://pay.test/v1/", "https://login.test/token", "https://hook.test/"
CALL_TIMEOUT_MS, REQUEST_TIMEOUT_MS = 10_000, 30_000
RULES = [
    OutsideRule(PAY, ["POST"], m.EFFECT, CALL_TIMEOUT_MS),
    OutsideRule(TOKEN, ["POST"], m.LOOKUP, CALL_TIMEOUT_MS),
    OutsideRule(HOOK, ["POST"], m.DEFERRED, CALL_TIMEOUT_MS),
]
DAEMON, TASK_PAYMENT = "daemon", PAY + "tasks"
CRASHES, FORGETS_ORDER, ASKS_MORE = "crashes", "forgets the order", "asks for another amount"
QUIRKS = (CRASHES, FORGETS_ORDER, ASKS_MORE)
"""How a replay can differ from the first execution, for example after the roll-out of a new image."""


class Violation(Exception):
    """An invariant does not hold. Unlike an `AssertionError`, it never comes from the product's own checks."""


def require(condition: object, text: str) -> None:
    if not condition:
        raise Violation(text)


def sign(data: bytes, key: bytes = b"gateway") -> bytes:
    """Stand in for Ed25519, which would take most of a run's time."""
    return blake2b(data, key=key).digest()


def request(method: str, action: str, tag: str) -> bytes:
    return f"{method} /{action}/{tag} HTTP/1.1\r\nHost: shop\r\n\r\n".encode()


class State(NamedTuple):
    """The stores. Neither dictionary is changed after a request has ended."""

    rows: dict[str, str]
    records: dict[str, bytes]


class Result(NamedTuple):
    state: State
    reply: bytes
    alarm: str


class _Stopped(Exception):
    pass


class _Crashed(Exception):
    pass


def execute(
    state: State,
    payload: bytes,
    context: RequestContext,
    cache: dict[str, str],
    quirk: str = "",
    daemon: Daemon | None = None,
) -> Result:
    """Execute one ordered request. `cache` is the memory of the replica's worker."""
    life = rules.read_life(state.records, DAEMON)

    def waiting(now_us: int) -> dict[str, str]:
        jobs = {"worker": token} if (token := _next_job(state.rows)) else {}
        return jobs | ({m.DAEMON + DAEMON: life.token} if daemon and rules.is_due(life, now_us) else {})

    ledger = Ledger(
        state.records,
        RULES,
        REQUEST_TIMEOUT_MS,
        lambda data, signature: sign(data) == signature,
        waiting,
    )
    rows, verdict = state.rows, ledger.begin(payload, context)
    if daemon and not isinstance(verdict, Verdict) and is_for_daemon(verdict.request.job):
        changed = dict(rows)
        if (stepped := daemon.step(ledger, verdict, life, changed)) is None:
            require(payload.startswith(CONTINUATION_PREFIX), "a message that needs the daemon is no continuation")
            return Result(state, DAEMON_LOST, "")
        rows, verdict = changed if stepped.keeps_changes else rows, stepped
    if not isinstance(verdict, Verdict):
        execution, shop = verdict, _Shop(verdict, dict(rows), cache, quirk if verdict.resume else "")
        try:
            verdict = ledger.finish(execution, rewrite_reply(shop.run(), (), ()), shop.rows != rows)
        except _Stopped:
            changes = [(key, shop.rows.get(key)) for key in sorted({*rows, *shop.rows})]
            verdict = ledger.park(execution, m.pack([one for one in changes if one[1] != rows.get(one[0])]))
        except _Crashed:
            verdict = ledger.fail(execution, http.CRASHED)
        if execution.has_called:
            cache.clear()
        if verdict.keeps_changes:
            rows = shop.rows
    if verdict.prefix:
        rows = {key: value for key, value in (rows | dict(json.loads(verdict.prefix))).items() if value is not None}
    records = dict(state.records) if verdict.writes else state.records
    write(records, verdict)
    reply = http.canonical_reply(verdict.reply, b"POST", context.timestamp_us, 2**24)
    return Result(State(rows, records), reply, verdict.abandoned)


def write(records: dict[str, bytes], verdict: Verdict) -> None:
    for key, value in verdict.writes.items():
        if value is None:
            del records[key]
        else:
            records[key] = value


def _next_job(rows: dict[str, str]) -> str:
    return min((f"{key[4:]} {value}" for key, value in rows.items() if key.startswith("job ")), default="")


class Daemon:
    """A replica's kept daemon, and what `Daemons` does with it. It takes each row `task TAG`, and pays for it."""

    def __init__(self) -> None:
        self.history: str | None = None
        self._in_hand = self._last_row = ""

    def step(self, ledger: Ledger, execution: Execution, before: rules.Life, rows: dict[str, str]) -> Verdict | None:
        """Return None if the replica has lost the daemon."""
        job, now_us, life, call = execution.request.job, execution.ordered.timestamp_us, before, None
        assert job is not None
        step = rules.choose_step(life, job.token, job.failure, now_us, self.history)
        if step is Step.LOST:
            return None
        if step is Step.FAIL:
            require(job.token.endswith(f".{life.number}"), "a report has ended another life")
            life = rules.ended(life, now_us, job.failure)
        elif step is not Step.NOTHING:
            if step is Step.START:
                life, self._in_hand, self._last_row = rules.begun(life, now_us), "", rows.get("last task", "")
            stops, earlier = job.token.startswith(m.STOP), dict(rows)
            call = self._run(execution, rows, stops)
            if rows != earlier or life != before or execution.resume:
                life = life._replace(history=new_id(execution.ordered, 0))
            self.history = life.history
            life = rules.ended(life._replace(is_stopping=True), now_us, "") if stops else life
        body = json.dumps({"next": life.token if rules.is_due(life, now_us) else "", "wait_ms": 1000})
        verdict = ledger.end_run(execution, http.HttpReply(200, b"OK", [], [body.encode()]), call, life.token)
        changed = {rules.key_of(DAEMON): m.pack(life)} if life != before else {}
        return verdict._replace(writes={**verdict.writes, **changed})

    def _run(self, execution: Execution, rows: dict[str, str], stops: bool) -> tuple[m.Call, OutsideRule] | None:
        require(rows.get("last task", "") == self._last_row, "a daemon remembers what has not happened")
        answer = execution.take_answer()
        if answer and answer.status == 200:
            rows["paid " + self._in_hand] = answer.body.decode()
        task = min((key for key in rows if key.startswith("task ")), default="")
        if stops or not task:
            return None
        tag = rows.pop(task)
        self._in_hand, self._last_row = tag + " 0", tag
        rows["row " + tag] = rows["last task"] = tag
        return m.Call("POST", TASK_PAYMENT, [], f"{self._in_hand},row {tag},1".encode()), RULES[0]


class _Shop:
    """The path `/ACTION/TAG` names the steps of a request, one letter each; see `_step`."""

    def __init__(self, execution: Execution, rows: dict[str, str], cache: dict[str, str], quirk: str) -> None:
        self.rows = rows
        self._execution = execution
        self._cache = cache
        self._quirk = quirk
        self._context = execution.request.context
        self._headers: list[bytes] = []
        self._row = ""
        self._status = 200

    def run(self) -> http.HttpReply:
        job = self._execution.request.job
        if job is not None:
            self._work(job)
            return http.HttpReply(200, b"OK", [], [json.dumps({"next": _next_job(self.rows)}).encode()])
        _, action, tag = self._execution.request.payload.split(b" ")[1].decode().split("/")
        self._steps(action, tag)
        return http.HttpReply(self._status, b"OK", self._headers, [tag.encode()])

    def _work(self, job: Job) -> None:
        if job.token == _next_job(self.rows):
            tag, action, attempts = job.token.split(" ")
            del self.rows["job " + tag]
            if not job.failure:
                self._steps(action, tag)
            elif attempts == "0":
                self.rows["job " + tag] = action + " 1"
            else:
                self.rows["dead " + tag] = tag

    def _steps(self, action: str, tag: str) -> None:
        if action.startswith("j"):
            self.rows[f"job {tag}"], self.rows[f"queued {tag}"] = action[1:] + " 0", tag
            return
        for number, letter in enumerate(action):
            if letter == "p" and self._quirk == FORGETS_ORDER:
                del self.rows[self._row]
                self._status = 409
                return
            self._step(letter, tag, f"{tag} {number}")
        if self._quirk == CRASHES:
            raise _Crashed

    def _step(self, letter: str, tag: str, name: str) -> None:
        if letter == "w":  # Insert a row with the next id.
            self.rows["last id"] = str(int(self.rows.get("last id", 0)) + 1)
            self._row = "row " + self.rows["last id"]
            self.rows[self._row] = tag
        elif letter == "m":  # Send a mail.
            if self._execution.send_mail(m.Mail("shop@shop.test", ["a@user.test", "b@user.test"], name.encode())):
                self.rows["mail " + name] = tag
        elif letter == "h":  # Call a webhook.
            if self._call(HOOK, name).status == 200:
                self.rows["hook " + name] = tag
        elif letter == "p":  # Pay for the row, with a random reference.
            amount = 2 if self._quirk == ASKS_MORE else 1
            answer = self._call(PAY + "charges", f"{name},{self._row},{amount},{self._context.seed[:4].hex()}")
            if answer.status == 200:
                self.rows["paid " + name] = answer.body.decode()
        elif letter == "l" and name not in self._cache:  # Fetch a token, and keep it in memory.
            answer = self._call(TOKEN, name)
            if answer.status == 200:
                require(answer.body.isdigit(), f"the lookup {name} has a false answer")
                require(int(answer.body) <= self._context.timestamp_us, "a token is not yet valid")
                self._cache[name] = answer.body.decode()
        elif letter == "d":  # Leave a task for the daemon.
            self.rows["task " + tag] = tag
        elif letter == "f":  # Forge a status.
            self._headers.append(b"X-Spare-Outside: busy 0 0")
        elif letter == "c":
            raise _Crashed

    def _call(self, url: str, body: str) -> m.Answer:
        answered = self._execution.call(m.Call("POST", url, [], body.encode()))
        if answered is None:
            raise _Stopped
        self._context = answered.context or self._context
        return answered.answer
