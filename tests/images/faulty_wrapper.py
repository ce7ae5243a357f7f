"""Runs the fault-injecting wrapper as a child process, and compares its responses with those of a correct store."""

import asyncio
import itertools
from collections.abc import Sequence
from typing import Any

from exec_wrapper.examples.key_value import KeyValueAdapter
from exec_wrapper.protocol.wire import (
    Executed,
    FromWrapper,
)
from exec_wrapper.service_adapter import RequestContext
from images.fault_orders import (
    FaultKind,
    FaultOrder,
    treacherous_command,
)
from replica_manager.server.domains.wrapper_link import WrapperLink
from tests.contracts.wrapper_bench import SEED, Bench, execute
from tests.contracts.wrapper_hosts import UnixWrapper

DOMAIN = "s0.g1"
SILENCE_S = 0.3
"""How long a test waits before it concludes that nothing arrives."""
_numbers = itertools.count(1)


class FaultyWrapper(UnixWrapper):
    """The layer around the key-value store, started as the hypervisor driver for child processes does."""

    def command(self) -> list[str]:
        """See `WrapperHost`."""
        wrapper = ("exec_wrapper", "--link", "unix:{channel}", "--image", self.image, *self.adapter)
        values = {"{channel}": self.directory / "channel", "{disk}": self.directory, "{domain}": DOMAIN}
        command = list(treacherous_command(*wrapper))
        for placeholder, value in values.items():
            command = [word.replace(placeholder, str(value)) for word in command]
        return command


def order(kind: FaultKind, **fields: Any) -> FaultOrder:
    """Return a fault command for the domain, with a unique number."""
    return FaultOrder(next(_numbers), fields.pop("target", DOMAIN), kind, **fields)


def honest(requests: Sequence[bytes]) -> list[Executed]:
    """Return what the store answers to `requests`, from number 1 on."""
    adapter = KeyValueAdapter()
    contexts = [RequestContext(number, 1_000_000 + number, SEED) for number in range(1, len(requests) + 1)]
    outcomes = map(adapter.execute, requests, contexts, strict=False)
    return [Executed(number, *outcome) for number, outcome in enumerate(outcomes, 1)]


async def ask(bench: Bench, link: WrapperLink, requests: Sequence[bytes]) -> list[FromWrapper]:
    """Execute `requests` from number 1 on; return the answers."""
    for number, request in enumerate(requests, 1):
        link.send(execute(number, request))
    return await bench.next(len(requests))


async def stays_silent(bench: Bench) -> bool:
    """Say whether nothing comes, nor the end, for a while."""
    try:
        async with asyncio.timeout(SILENCE_S):
            await bench.until(lambda: bool(bench.messages or bench.ends))
    except TimeoutError:
        return True
    return False


def differing(answers: Sequence[FromWrapper], requests: Sequence[bytes]) -> list[int]:
    """Return the numbers whose answers are not those of an honest store."""
    return [right.sequence for right, answer in zip(honest(requests), answers, strict=True) if right != answer]
