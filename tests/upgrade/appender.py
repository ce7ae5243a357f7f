"""Appends numbers to a key until its input ends, and prints each that is acknowledged. It never repeats a request.

Arguments: the cell file, the key, and the ports. In a Byzantine cell, the key names the client. A request that is
not answered ends it with an error. It also runs with the previous release, on that release's Python.
"""

import asyncio
import contextlib
import itertools
import sys
from pathlib import Path

from exec_wrapper.examples.key_value_commands import OK, encode_append
from replica_manager.client.failover_client import Address, FailoverClient
from replica_manager.client.voting_client import VotingClient
from replica_manager.config.loader import load
from replica_manager.intake.port import Outcome


async def append(file, key, ports):
    config = load(file)
    async with contextlib.AsyncExitStack() as stack:
        if config.cell.is_byzantine:
            client = await stack.enter_async_context(VotingClient.of(config, key))
        else:
            servers = [Address("127.0.0.1", int(port)) for port in ports]
            client = await (await stack.enter_async_context(FailoverClient(servers))).open_session()
        ended = asyncio.get_running_loop().run_in_executor(None, sys.stdin.read)
        for number in itertools.count():
            outcome, reply = await client.request(encode_append(key.encode(), b"%d," % number))
            if outcome is not Outcome.ANSWERED or not reply.startswith(OK):
                raise AssertionError(f"request {number}: {outcome} {reply}")
            print(number, flush=True)
            if ended.done():
                return
            await asyncio.sleep(0.02)


if __name__ == "__main__":
    asyncio.run(append(Path(sys.argv[1]), sys.argv[2], sys.argv[3:]))
