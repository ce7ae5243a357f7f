"""Real job libraries on two replicas, which must agree on every request. The test plays the gateway."""

import json
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from exec_wrapper.adapters.workers.workers import INTERRUPTED
from exec_wrapper.protocol import outside_messages as m
from exec_wrapper.protocol.description import Command, Description, Worker
from exec_wrapper.protocol.operator_requests import COMMAND, OUTBOX, OperatorRequest
from exec_wrapper.protocol.wire import JOB_DEAD
from images.services.worker_presets import RUNNERS, runner_command
from tests.exec_wrapper.adapters.outside.replicas import KEY, LOOKUP, PAY, Cell, body, empty_cell
from tests.exec_wrapper.stores.redis.servers import native_redis

pytestmark = [pytest.mark.slow, pytest.mark.netns, pytest.mark.db]
HERE = str(Path(__file__).parent)
SCRIPT = """
job=$(redis-cli -u "$REDIS_URL" LINDEX jobs 0)
[ "$job" != ignored ] || exit 0
redis-cli -u "$REDIS_URL" LPOP jobs >> "$NOTES/log"
case $job in
  crash) [ -e "$NOTES/repaired" ] || kill -9 $$ ;;
  fatal) [ ! -e "$NOTES/../victim" ] || kill -9 $(cat "$NOTES/../victim") ;;
  hang) sleep 1000 ;;
  GET* | POST*) curl -sf --cacert "$AUTHORITY" -X $job >> "$NOTES/log" ;;
esac
"""


def worker(preset: str, line: Sequence[str], queue: str, timeout_ms: int = 120_000) -> Worker:
    command = Command(preset or "custom", list(line), working_directory=HERE, timeout_ms=timeout_ms)
    return Worker(command, preset, [queue], attempts_max=2, retry_s=100)


WORKERS = [
    worker("rq", runner_command("rq", None, str(RUNNERS)), "default"),
    worker("celery", runner_command("celery", "job_site", str(RUNNERS)), "celery"),
    worker("sidekiq", runner_command("sidekiq", "active_jobs.rb", str(RUNNERS)), "default"),
    worker("", ["sh", "-ec", SCRIPT], "jobs", 5000),
    Worker(
        Command(
            "other", runner_command("rq", None, str(RUNNERS)), "root", {"SPARE_QUEUE_DATABASE": "3"}, HERE, 120_000
        ),
        "rq",
        ["default"],
        attempts_max=1,
        database=3,
    ),
]


class Jobs:
    """A cell with all four kinds of worker."""

    def __init__(self, cell: Cell) -> None:
        self.cell = cell
        cell.active = [cell.start(self.describe()) for _ in range(2)]

    def describe(self) -> Description:
        plain = self.cell.describe()
        host, processes, store = native_redis(Path(plain.run_directory).parent, plain.run_directory)
        (web,) = plain.processes
        # Like the runners, the site needs Debian's Python for Debian's libraries.
        gunicorn = ["/usr/bin/python3", "-m", "gunicorn", "--timeout=0", "--preload", "--log-level=critical"]
        web = replace(web, command=[*gunicorn, "--bind", plain.http_address, "job_site:site"], working_directory=HERE)
        return replace(
            plain,
            environment={**plain.environment, "NOTES": plain.environment["DATA"], "REDIS_URL": f"redis://{host}/0"},
            processes=[*processes, web],
            stores=[*plain.stores, store],
            commands=[Command("sh", ["sh", "-ec"], working_directory=HERE)],
            workers=WORKERS,
        )

    def ask(self, action: str, text: str) -> Any:
        head = f"POST /{action} HTTP/1.1\r\nHost: site\r\nContent-Length: {len(text)}\r\n\r\n"
        return json.loads(body(self.cell.order((head + text).encode()).reply))

    def shell(self, script: str) -> str:
        return body(self.cell.order(OperatorRequest(COMMAND, "sh", [script]).encode()).reply)

    def enqueue(self, kind: str, text: str) -> Any:
        if kind == "sidekiq":
            assert self.shell(f"ruby active_jobs.rb {text}; echo queued").endswith("queued\n")
            return None
        return self.ask("redis", f"RPUSH|jobs|{text}") if kind == "custom" else self.ask(kind, text)

    def outbox(self, action: str, *ids: str) -> Any:
        return json.loads(body(self.cell.order(OperatorRequest(OUTBOX, action, ids).encode()).reply))

    def waiting(self) -> dict[str, str]:
        return dict(m.unpack(m.Listing, self.cell.tell(m.LIST).body).jobs)

    def work(self, name: str, token: str, failure: str = "") -> m.Status:
        return self.cell.tell(m.WORK, name, nonce=token, failure=failure)

    def drain(self, after_s: int = 0) -> list[str]:
        """Run all jobs that are due, and return the first word of each line that they have written."""
        self.cell.now_us += after_s * 10**6
        for _ in range(20):
            for name, token in (waiting := self.waiting()).items():
                reply = self.work(name, token).body
                if not reply.startswith(b"HTTP/1.1 200 "):
                    assert self.work(name, token, body(reply)).body.startswith(b"HTTP/1.1 200 ")
            if not waiting:
                return self.shell('touch "$NOTES/log"; cut -d" " -f1 "$NOTES/log"; rm "$NOTES/log"').split()
        raise AssertionError(f"the workers never become idle: {waiting}")


@pytest.fixture(scope="module")
def shared(shim_library: str) -> Iterator[Jobs]:
    with empty_cell(shim_library) as cell:
        yield Jobs(cell)


@pytest.fixture
def jobs(shared: Jobs) -> Jobs:
    shared.shell('rm -f "$NOTES"/*; redis-cli -u "$REDIS_URL" FLUSHDB')
    shared.cell.notices(JOB_DEAD)
    return shared


@pytest.mark.parametrize("kind", ["rq", "celery", pytest.param("sidekiq", marks=pytest.mark.long), "custom"])
def test_a_job_commits_once(jobs: Jobs, kind: str) -> None:
    job_id = jobs.enqueue(kind, "hello")
    token = jobs.waiting()[kind]
    assert json.loads(body(jobs.work(kind, token).body)) == {"next": ""}
    updates = len(jobs.cell.updates)
    jobs.work(kind, token)
    jobs.work(kind, token, "a late report")
    assert (jobs.waiting(), len(jobs.cell.updates)) == ({}, updates)
    assert (jobs.drain(), jobs.outbox("list")["items"]) == (["hello"], [])
    if kind in ("rq", "celery"):
        assert jobs.ask(f"{kind}-result", job_id) == [{"rq": "finished", "celery": "SUCCESS"}[kind], "hello"]


@pytest.mark.long
def test_a_job_in_another_database_outlives_a_cache_in_the_first(jobs: Jobs) -> None:
    jobs.enqueue("rq-other", "raise")
    assert jobs.drain() == []
    jobs.shell('touch "$NOTES/repaired"; redis-cli -u "$REDIS_URL" FLUSHDB')
    (dead,) = jobs.outbox("list")["items"]
    assert jobs.outbox("retry", dead["id"]) == {"unknown": [], "changed": [dead["id"]]}
    assert (jobs.drain(), jobs.ask("redis", "DBSIZE")) == (["raise"], "0")


@pytest.mark.long
def test_a_crashing_job_blocks_no_other_and_dies(jobs: Jobs) -> None:
    for text in ("crash", "ignored", "good"):
        jobs.enqueue("custom", text)
    assert (jobs.drain(), jobs.outbox("list")["failed"]) == (["good"], 0)
    assert jobs.drain(after_s=100) == []
    crashed, ignored = jobs.outbox("list")["items"]
    assert (crashed["kind"], crashed["worker"], crashed["attempts"]) == ("job", "custom", 2)
    assert "left the job in its queue" in ignored["error"]
    assert jobs.cell.notices(JOB_DEAD) == [f"custom: {one['id']}: {one['error']}" for one in (crashed, ignored)]
    assert jobs.outbox("delete", ignored["id"], "job-0") == {"unknown": ["job-0"], "changed": [ignored["id"]]}
    jobs.shell('touch "$NOTES/repaired"')
    assert jobs.outbox("retry", "failed")["changed"] == [crashed["id"]]
    assert (jobs.drain(), jobs.ask("redis", "DBSIZE")) == (["crash"], "0")


@pytest.mark.parametrize("fault", ["undo", "restart"])
@pytest.mark.long
def test_a_job_commits_once_if_a_replica_loses_its_first_execution(jobs: Jobs, fault: str) -> None:
    cell = jobs.cell
    jobs.enqueue("custom", "hello")
    message = m.encode_message(m.Message(m.WORK, "custom", nonce=jobs.waiting()["custom"]), cell.now_us, KEY.sign)
    replica, context = cell.active[1], cell.context()
    replica.sync()
    assert replica.execute(message, context).update
    if fault == "undo":
        replica.rewind(context.sequence)
    else:
        replica.stop()
        cell.active[1] = cell.start(replica.description)
    assert cell.active[1].cursor() == context.sequence
    assert (jobs.drain(), jobs.drain(after_s=100), jobs.outbox("list")["items"]) == (["hello"], [], [])
    assert cell.active[0].state() == cell.active[1].state()


@pytest.mark.long
def test_a_job_commits_once_if_redis_dies_during_its_first_attempt(jobs: Jobs) -> None:
    jobs.enqueue("custom", "fatal")
    token = jobs.waiting()["custom"]
    victims = [Path(one.description.environment["NOTES"]).with_name("victim") for one in jobs.cell.active]
    for replica, victim in zip(jobs.cell.active, victims, strict=True):
        victim.write_text(str(replica.adapter._service._databases[0].process_ids()[0]))
    reply = jobs.work("custom", token).body
    for victim in victims:
        victim.unlink()
    assert (reply[:10], jobs.waiting()) == (b"HTTP/1.1 5", {"custom": token})
    jobs.work("custom", token, body(reply))
    assert (jobs.drain(), jobs.drain(after_s=100), jobs.outbox("list")["items"]) == ([], ["fatal"], [])


def test_equal_jobs_stay_apart(jobs: Jobs) -> None:
    jobs.ask("redis", "RPUSH|jobs|same|same")
    jobs.work("custom", jobs.waiting()["custom"], "the outcome was void")
    assert (jobs.drain(), jobs.drain(after_s=100)) == (["same"], ["same"])


def test_a_delayed_job_causes_no_work_until_it_is_due(jobs: Jobs) -> None:
    jobs.ask("redis", f"ZADD|jobs:delayed|{jobs.cell.now_us // 10**6 + 30}|later")
    assert (jobs.waiting(), jobs.drain(after_s=30)) == ({}, ["later"])


def test_a_key_of_another_type_stops_only_its_worker(jobs: Jobs) -> None:
    jobs.ask("redis", "SET|celery|text")
    jobs.enqueue("custom", "good")
    assert jobs.drain() == ["good"]
    assert jobs.work("nobody", "due").body.startswith(b"HTTP/1.1 404 ")


@pytest.mark.long
@pytest.mark.parametrize("call", [f"GET {LOOKUP}", f"POST {PAY}"])
def test_a_job_gets_the_answer_to_its_call(jobs: Jobs, call: str) -> None:
    jobs.enqueue("custom", call)
    parked = jobs.work("custom", jobs.waiting()["custom"])
    assert (parked.state, jobs.waiting(), jobs.cell.claim(parked.id, 0).describe()) == (m.PARKED, {}, call)
    assert jobs.cell.resume(parked, m.Answer(200, body=b"answer\n")).state == m.ENDED
    assert (jobs.drain(), jobs.outbox("list")["items"]) == ([call.split()[0], "answer"], [])


@pytest.mark.long
def test_a_job_that_fails_after_an_effect_is_not_repeated(jobs: Jobs) -> None:
    jobs.enqueue("custom", "ignored")
    assert (jobs.drain(), jobs.drain(after_s=100)) == ([], [])
    jobs.enqueue("custom", f"POST {PAY}")
    token = jobs.waiting()["custom"]
    parked = jobs.work("custom", token)
    jobs.cell.claim(parked.id, 0)
    assert jobs.cell.order(OperatorRequest(OUTBOX, "retry", ["all"]).encode()).reply.startswith(b"HTTP/1.1 503 ")
    assert jobs.cell.resume(parked, m.Answer(500)).state == m.ABANDONED
    jobs.work("custom", token, "interrupted")
    assert (jobs.drain(), jobs.drain(after_s=1000)) == (["POST"], [])
    ignored, interrupted = jobs.outbox("list")["items"]
    assert interrupted["error"] == INTERRUPTED
    assert jobs.outbox("retry", "all")["changed"] == [ignored["id"]]
    assert jobs.outbox("retry", interrupted["id"])["changed"] == [interrupted["id"]]
    assert INTERRUPTED in jobs.cell.notices(JOB_DEAD)[-1]


@pytest.mark.long
def test_a_job_that_hangs_is_undone(jobs: Jobs) -> None:
    jobs.ask("redis", "RPUSH|jobs|hang|good")
    assert jobs.drain() == ["good"]


@pytest.mark.long
@pytest.mark.parametrize("kind", ["rq", "celery", "sidekiq"])
def test_a_job_that_raises_is_undone_and_can_be_retried(jobs: Jobs, kind: str) -> None:
    job_id = jobs.enqueue(kind, "raise")
    assert (jobs.drain(), jobs.drain(after_s=100)) == ([], [])
    (dead,) = jobs.outbox("list")["items"]
    assert "Error: cannot use " in dead["error"]
    assert (job_id or "NoteJob") in dead["name"]
    assert not job_id or jobs.ask(f"{kind}-result", job_id)[0] in ("failed", "FAILURE")
    jobs.shell('touch "$NOTES/repaired"')
    jobs.outbox("retry", dead["id"])
    assert jobs.drain() == ["raise"]
    assert not job_id or jobs.ask(f"{kind}-result", job_id)[0] in ("finished", "SUCCESS")


@pytest.mark.long
@pytest.mark.parametrize(
    ("kind", "text"),
    [("rq-later", "x"), ("celery-later", "x"), ("celery-retry", "x"), ("sidekiq", "x 30"), ("sidekiq", "retry")],
)
def test_the_library_can_postpone_a_job(jobs: Jobs, kind: str, text: str) -> None:
    jobs.enqueue(kind, text)
    assert (jobs.drain(), jobs.drain(after_s=30)) == ([], text.split()[:1])


@pytest.mark.long
@pytest.mark.parametrize("command", ["EXPIRE|{}|1", "DEL|{}", "HSET|{}|status|canceled", ""])
def test_a_job_that_its_library_has_given_up_is_not_retried(jobs: Jobs, command: str) -> None:
    job_id = jobs.enqueue("rq" if command else "celery-perishable", "raise")
    assert (jobs.drain(), jobs.drain(after_s=100)) == ([], [])
    (dead,) = jobs.outbox("list")["items"]
    if command:
        jobs.ask("redis", command.format(f"rq:job:{job_id}"))
    jobs.drain(after_s=1000)
    result = jobs.outbox("retry", "failed")
    assert (result["changed"], result["given_up"], jobs.outbox("list")["items"]) == ([], [dead["id"]], [dead])
    assert jobs.outbox("delete", dead["id"])["changed"] == [dead["id"]]


@pytest.mark.long
def test_a_retried_job_does_not_expire_in_its_queue(jobs: Jobs) -> None:
    job_id = jobs.enqueue("rq", "raise")
    assert (jobs.drain(), jobs.drain(after_s=100)) == ([], [])
    jobs.shell('touch "$NOTES/repaired"')
    jobs.ask("redis", f"EXPIRE|rq:job:{job_id}|500")
    jobs.outbox("retry", "failed")
    assert jobs.drain(after_s=1000) == ["raise"]


@pytest.mark.long
def test_rq_retries_a_job_itself(jobs: Jobs) -> None:
    jobs.enqueue("rq-retry", "raise")
    assert jobs.drain() == ["raise"]
    jobs.shell('touch "$NOTES/repaired"')
    assert (jobs.drain(), jobs.drain(after_s=30)) == ([], ["raise"])


@pytest.mark.long
def test_celery_keeps_priorities_chains_and_expiry(jobs: Jobs) -> None:
    for kind in ("idle", "expiring", "chain"):
        jobs.enqueue(f"celery-{kind}", kind)
    assert jobs.drain() == ["chain", "chain", "idle"]


@pytest.mark.long
@pytest.mark.parametrize("key", ["rq:queue:default", "celery", "queue:default"])
def test_a_malformed_job_blocks_nothing(jobs: Jobs, key: str) -> None:
    jobs.ask("redis", f"RPUSH|{key}|[nonsense")
    assert (jobs.drain(), jobs.drain(after_s=100)) == ([], [])
    # RQ skips the id of a job that does not exist.
    assert jobs.outbox("list")["failed"] == (0 if key.startswith("rq") else 1)


@pytest.mark.long
def test_celery_applies_the_rate_limit_of_a_task(jobs: Jobs) -> None:
    for kind, text in (("celery-rare", "a"), ("celery-rare", "b"), ("celery-rare", "c"), ("celery", "other")):
        jobs.enqueue(kind, text)
    done = [jobs.drain(after_s) for after_s in (0, 3000, 6000, 3000, 600)]
    assert done == [["a", "other"], [], ["b"], [], ["c"]]


@pytest.mark.long
def test_celery_applies_the_time_limits_of_a_task(jobs: Jobs) -> None:
    for text in ("obedient", "stubborn"):
        jobs.enqueue("celery-slow", text)
    assert (jobs.drain(), jobs.drain(after_s=100)) == (["obedient"], [])
    (dead,) = jobs.outbox("list")["items"]
    assert "TimeLimitExceeded: the task has run for" in dead["error"]


@pytest.mark.long
def test_only_the_successful_attempt_sends_mail(jobs: Jobs) -> None:
    jobs.enqueue("rq", "mail raise")
    jobs.enqueue("celery", "mail")
    assert (jobs.drain(), len(jobs.cell.deliver())) == (["mail"], 1)


@pytest.mark.long
def test_a_replica_that_has_only_applied_updates_continues(jobs: Jobs) -> None:
    jobs.enqueue("rq", "first")
    jobs.enqueue("celery-later", "second")
    assert jobs.drain() == ["first"]
    cold = jobs.cell.start(jobs.describe())
    cold.apply_updates(jobs.cell.updates, jobs.cell.active[0].cursor() - 1)
    jobs.cell.active.append(cold)
    jobs.enqueue("celery", "third")
    jobs.enqueue("rq", "third")
    assert sorted(jobs.drain(after_s=30)) == ["second", "third", "third"]
    assert cold.state() == jobs.cell.active[0].state()
    jobs.cell.active.pop().stop()
