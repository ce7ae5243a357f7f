"""The generic adapter with Redis.  Debian's clients play the service."""

import os
import signal
import subprocess
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest

from exec_wrapper.adapter_contract import make_context, state_parts
from exec_wrapper.adapters import offline
from exec_wrapper.adapters.http.adapter import GenericAdapter
from exec_wrapper.protocol.description import Command, Description, Step
from exec_wrapper.protocol.operator_requests import COMMAND, OperatorRequest
from exec_wrapper.protocol.wire import STRAY_CHANGE
from exec_wrapper.service_adapter import Outcome
from tests.exec_wrapper.adapters.http import lanes
from tests.exec_wrapper.stores.redis.servers import native_redis
from tests.scratch import scratch_directory

pytestmark = pytest.mark.db


@pytest.fixture(scope="module")
def adapter(shim_library: str) -> Iterator[GenericAdapter]:
    with scratch_directory() as root:
        host, processes, store = native_redis(root, f"{root}/run")
        client = ["redis-cli", "-e", "-h", host]
        program = f"import redis, sys; r = redis.Redis({host!r}); print(eval(sys.argv[1]))"
        description = Description(
            "redis",
            "unix:/none",
            processes=processes,
            stores=[store],
            commands=[
                Command("cli", client),
                Command("hasty", client, timeout_ms=500),
                Command("python", ["/usr/bin/python3", "-c", program]),
            ],
            steps_after_start=[Step("filling", f"redis-cli -e -h {host} SET initial 1")],
            state_directory=f"{root}/state",
            run_directory=f"{root}/run",
            shim_path=shim_library,
        )
        offline.set_up(description)
        offline.run_command(description, "cli", ["INCR", "initial"])
        with closing(GenericAdapter(description)) as adapter:
            yield adapter


def run(adapter: GenericAdapter, command: str, *arguments: str) -> Outcome:
    return adapter.execute(OperatorRequest(COMMAND, command, arguments).encode(), make_context(adapter.cursor()))


def output(outcome: Outcome) -> str:
    return outcome.reply.partition(b"\r\n\r\n")[2].decode().strip()


def test_setup_steps_and_migrations_reach_redis(adapter: GenericAdapter) -> None:
    assert output(run(adapter, "cli", "GET", "initial")) == "2"


def test_another_database_has_keys_of_its_own(adapter: GenericAdapter) -> None:
    assert output(run(adapter, "cli", "-n", "15", "EXISTS", "initial")) == "0"


@pytest.mark.long
def test_the_time_and_random_choices_follow_the_request(adapter: GenericAdapter) -> None:
    expression = "r.time()[0], r.sadd('s', *range(1000)), r.spop('s', 3), r.eval('return math.random(1e9)', 0)"
    sequence = adapter.cursor()
    first = run(adapter, "python", expression)
    assert output(first).startswith("(1700000000, 1000, [")
    adapter.rewind(sequence)
    assert run(adapter, "python", expression) == first
    assert output(run(adapter, "python", expression)).split("[")[1] != output(first).split("[")[1]


def test_a_change_without_undo_data_is_rewound_by_a_rebuild(adapter: GenericAdapter) -> None:
    run(adapter, "cli", "INCR", "n")
    before, sequence = state_parts(adapter), adapter.cursor()
    assert run(adapter, "cli", "FLUSHALL").update
    adapter.rewind(sequence)
    assert state_parts(adapter) == before


def test_a_state_from_before_the_service_had_redis_loads(adapter: GenericAdapter, tmp_path: Path) -> None:
    old = replace(adapter._description, processes=[], stores=[], state_directory=f"{tmp_path}/state")
    with closing(GenericAdapter(replace(old, run_directory=f"{tmp_path}/run"))) as without:
        parts = state_parts(without)
    assert run(adapter, "cli", "INCR", "n").update
    adapter.set_state(adapter.cursor(), adapter.state_format, iter(parts))
    assert (output(run(adapter, "cli", "DBSIZE")), state_parts(adapter)) == ("0", parts)


@pytest.mark.parametrize("index", [0, 1], ids=["server", "relay"])
@pytest.mark.long
def test_a_crash_loses_nothing(adapter: GenericAdapter, index: int) -> None:
    count = int(output(run(adapter, "cli", "INCR", "n")))
    process = adapter._service._databases[index]
    os.kill(process.process_ids()[0], signal.SIGKILL)
    process._child.wait()
    assert int(output(run(adapter, "cli", "INCR", "n"))) == count + 1
    before = state_parts(adapter)
    crash = f"r.incr('n'), __import__('os').kill({process.process_ids()[0]}, 9), r.incr('n')"
    reply, update = run(adapter, "python", crash)
    assert (reply.split()[1][:1], update, state_parts(adapter)) == (b"5", b"", before)


@pytest.mark.long
def test_a_script_that_never_ends_is_undone(adapter: GenericAdapter) -> None:
    before = state_parts(adapter)
    reply, update = run(adapter, "hasty", "EVAL", "redis.call('incr', 'n') while true do end", "0")
    assert (reply.split()[1], update, state_parts(adapter)) == (b"504", b"", before)


def test_a_write_between_requests_is_undone(adapter: GenericAdapter) -> None:
    for _ in range(2):  # The second time, the adapter knows that Redis has been quiet.
        run(adapter, "cli", "PING")
    subprocess.run([*adapter._description.commands[0].command, "SET", "stray", "1"], check=True)
    outcome = run(adapter, "cli", "EXISTS", "stray")
    assert (output(outcome), outcome.update) == ("0", b"")
    assert any(kind == STRAY_CHANGE and "key stray" in text for kind, text in adapter.take_notices())


@pytest.mark.slow
@pytest.mark.netns
@pytest.mark.long
def test_lanes_read_with_their_own_time_and_seed_and_cannot_write(shim_library: str, tmp_path: Path) -> None:
    host, processes, store = native_redis(tmp_path, tmp_path / "run")
    with lanes.running(shim_library, others=(processes, store), run_directory=f"{tmp_path}/run") as site:
        client = f"__import__('redis').Redis({host!r}, retry=None)"
        assert site.execute(f"{client}.sadd('s', *range(1000)), {client}.set('gone', 1, pxat=2)").update
        for expression in ("time()", "srandmember('s', 3)"):
            assert len(set(site.assert_reads_like_execute(f"{client}.{expression}"))) == lanes.LANES
        site.assert_reads_like_execute(f"{client}.pipeline().get('gone').keys().execute()")
        for expression in (
            "spop('s')",
            "pipeline().get('a').incr('n').execute()",
            'eval(\'redis.call("del","s")\', 0)',
        ):
            site.assert_is_prevented(f"{client}.{expression}")
