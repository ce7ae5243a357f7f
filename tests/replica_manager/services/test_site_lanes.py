"""The example sites that use lanes give the same results with and without them."""

import secrets
import time
from collections.abc import Callable
from typing import NamedTuple

import pytest

from benchmarks.sites.flows import run_flow
from exec_wrapper.protocol import wire
from exec_wrapper.protocol.description import NO_READS_VARIABLE
from exec_wrapper.service_adapter import LANES_VARIABLE
from replica_manager.services.instance import Instance
from replica_manager.services.site import open_site
from replica_manager.services.wrapper_client import WrapperClient
from tests.images.conftest import BUILDER
from tests.replica_manager.services.sites import CATALOG

pytestmark = [pytest.mark.netns, pytest.mark.needs(*BUILDER), pytest.mark.long]


class Step(NamedTuple):
    payload: bytes
    timestamp_us: int
    seed: bytes
    executed: wire.Executed


def record(instance: Instance, service: str, password: str) -> list[Step]:
    wrapper, steps = instance.start().connect(), []

    def send(payload: bytes) -> bytes:
        request = (payload, time.time_ns() // 1000, secrets.token_bytes(wire.SEED_BYTES))
        steps.append(Step(*request, wrapper.execute(*request)))
        return steps[-1].executed.reply

    run_flow(service, send, password, upload_bytes=20_000)
    return steps


def read(wrapper: WrapperClient, step: Step, count: int) -> list[bytes | None]:
    for token in range(count):
        wrapper.send(wire.Read(token, wrapper.cursor, step.timestamp_us, step.seed, step.payload))
    return [done.reply if done.is_answered else None for done in (wrapper.receive(wire.ReadDone) for _ in range(count))]


def replay(instance: Instance, steps: list[Step], lanes: int) -> None:
    """Read each GET once per lane, then execute it. A read must be declined if the request writes."""
    wrapper = instance.start().connect()
    deadline = time.monotonic() + 900
    while lanes > 1 and f"{lanes} lanes are ready" not in instance.console():
        assert time.monotonic() < deadline, instance.console()
        read(wrapper, steps[0], lanes)
    answered = []
    for step in steps:
        if step.payload.startswith(b"GET "):
            replies = set(read(wrapper, step, lanes))
            assert replies <= ({None} if step.executed.update else {None, step.executed.reply}), step.payload
            answered += [] if step.executed.update else [None not in replies]
        assert wrapper.execute(*step[:3]) == step.executed, step.payload
    assert sum(answered) >= 0.8 * len(answered) > 0
    assert "did not complete" not in instance.console()


def compare(service: str, password: str, make_instance: Callable[[dict[str, str]], Instance]) -> None:
    with make_instance({NO_READS_VARIABLE: "1"}) as instance:
        steps = record(instance, service, password)
    for lanes in (1, 3):
        with make_instance({LANES_VARIABLE: str(lanes)}) as instance:
            replay(instance, steps, lanes)


@pytest.mark.parametrize("service", ["django", "wordpress"])
def test_lanes_give_the_replies_and_updates_of_plain_execution(service: str) -> None:
    site = open_site(service, CATALOG)
    image = site.build(CATALOG)
    compare(service, site.secret("admin_password"), lambda variables: Instance(CATALOG, image, environment=variables))
