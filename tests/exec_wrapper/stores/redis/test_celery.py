"""Celery's own worker and its clients work in a cell."""

import subprocess
from pathlib import Path

import pytest

from tests.exec_wrapper.stores.redis.servers import Instance

pytestmark = [pytest.mark.db, pytest.mark.long, pytest.mark.needs("/usr/lib/python3/dist-packages/celery")]
TASKS = """
import os, celery
app = celery.Celery("tasks", broker=os.environ["REDIS_URL"], backend=os.environ["REDIS_URL"])
@app.task
def add(*numbers):
    return sum(numbers)
"""
CLIENT = """
import celery, os
from tasks import add
print(add.delay(1, 2).get(timeout=120), celery.group(add.s(1), add.s(2))().get(timeout=120), flush=True)
print(len(add.app.control.ping(timeout=120, limit=1)), flush=True)
os.environ["SPARE_CELERY_WORKER"] = "1"
celery.app.control.Control(add.app).revoke("task")
"""


def test_results_arrive_and_a_broadcast_fails_only_if_a_worker_could_not_hear_it(one: Instance, tmp_path: Path) -> None:
    one.service.shim.keep_server(True)
    (tmp_path / "tasks.py").write_text(TASKS)
    options = {"env": one.service.shim.preloaded({"REDIS_URL": f"redis://{one.host}"}), "cwd": tmp_path, "text": True}
    command = ["/usr/bin/python3", "-B", "-m", "celery", "--app=tasks", "worker", "--pool=solo", "--task-events"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, **options) as worker:
        try:
            client = subprocess.run(["/usr/bin/python3", "-Bc", CLIENT], capture_output=True, **options)
        finally:
            worker.kill()
            one.service.shim.keep_server(False)
        log = worker.stdout.read()
    assert client.stdout == "3 [1, 2]\n1\n", client.stderr + log
    assert "a [[worker]] hears no broadcast" in client.stderr
    assert "is not available" not in log
