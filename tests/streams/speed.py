"""Measures what streams cost, through the proxy."""

import asyncio
import statistics
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import psutil

from tests.streams.cell import ChatCell
from tests.streams.clients import http_client, open_websocket

ROUNDS, IDLE_S = 7, 10
PARTS = {
    "server run": "managers",
    " proxy ": "proxies",
    "adapters serve": "adapters",
    "spare-supervisor": "supervisors",
    "server.js": "Node.js",
}
"""By a word of the command."""


def _spread(values: list[float]) -> str:
    return f"{statistics.median(values):.3g} ({min(values):.3g} to {max(values):.3g})"


def _is_in_domain(process: psutil.Process, cell: ChatCell) -> bool:
    """libvirt's domains are no children of the cell's processes."""
    with suppress(FileNotFoundError, ProcessLookupError):
        return f"spare-{cell.config.cell.name}-" in Path(f"/proc/{process.pid}/cgroup").read_text()
    return False


def _cpu_s_by_part(cell: ChatCell) -> Counter[str]:
    tops = [process.pid for process in cell.processes()] + [proxy.process.pid for proxy in cell.proxies]
    processes = {one for pid in tops for top in [psutil.Process(pid)] for one in [top, *top.children(recursive=True)]}
    processes.update(one for one in psutil.process_iter() if _is_in_domain(one, cell))
    parts: Counter[str] = Counter()
    for process in processes:
        with suppress(psutil.NoSuchProcess):
            command = " ".join(process.cmdline())
            part = next((name for word, name in PARTS.items() if word in command), "others")
            parts[part] += sum(process.cpu_times()[:4])
    return parts


def _cpu_s(cell: ChatCell) -> float:
    parts = _cpu_s_by_part(cell)
    assert parts["adapters"], "the domains' processes were not found"
    return parts.total()


@contextmanager
def _profiled(cell: ChatCell, count: int) -> Iterator[None]:
    """Print the CPU of each part for one of `count` operations. The idle cell's share is included."""
    before, own_s = _cpu_s_by_part(cell), time.process_time()
    yield
    own = Counter(clients=time.process_time() - own_s)
    used = _cpu_s_by_part(cell) - before + own
    print("  ms of CPU:", ", ".join(f"{name} {1000 * used_s / count:.1f}" for name, used_s in used.most_common()))


async def _connect(url: str, count: int) -> list:
    async def one():
        socket = await open_websocket(url)
        await socket.recv()
        return socket

    return await asyncio.gather(*(one() for _ in range(count)))


async def _close(sockets: list) -> None:
    await asyncio.gather(*(socket.close() for socket in sockets))


async def _delivery_ms(sockets: list, send) -> list[float]:
    """From the sending of a message until the last client has it."""
    times_ms = []
    for _ in range(10 * ROUNDS):
        await asyncio.sleep(0.05)
        began_s = time.perf_counter()
        await asyncio.gather(send(), *(socket.recv() for socket in sockets))
        times_ms.append(1000 * (time.perf_counter() - began_s))
    return times_ms


async def _idle_share(cell: ChatCell) -> list[float]:
    shares = []
    for _ in range(ROUNDS):
        before_s = _cpu_s(cell)
        await asyncio.sleep(IDLE_S)
        shares.append((_cpu_s(cell) - before_s) / IDLE_S)
    return shares


async def _request_cost(cell: ChatCell, count: int = 200) -> tuple[float, float]:
    """Return the time and the CPU of an ordinary request, in milliseconds."""
    async with http_client() as client:
        before_s, began_s = _cpu_s(cell), time.perf_counter()
        for _ in range(count):
            (await client.get(cell.proxies[0].url + "/count")).raise_for_status()
        return (time.perf_counter() - began_s) * 1000 / count, (_cpu_s(cell) - before_s) * 1000 / count


async def measure(cell: ChatCell) -> None:
    url = cell.proxies[0].url
    with _profiled(cell, ROUNDS * IDLE_S):
        print("share of a processor without a connection:", _spread(await _idle_share(cell)))
    few = await _connect(url, 100)
    with _profiled(cell, 10 * ROUNDS):
        times_ms = await _delivery_ms(few, lambda: few[0].send("x" * 100))
        print("ms from a WebSocket to 100 clients:", _spread(times_ms))
    async with http_client() as client:
        times_ms = await _delivery_ms(few, lambda: client.post(url + "/say", content="x" * 100))
    print("ms from a POST to 100 clients:", _spread(times_ms))
    rounds = []
    for _ in range(ROUNDS):
        with_few = await _request_cost(cell)
        more = await _connect(url, 900)
        rounds.append((*with_few, *await _request_cost(cell)))
        await _close(more)
    print("ms of a request beside 100 connections:", _spread([one[0] for one in rounds]))
    print("its time beside 1,000 / beside 100:", _spread([one[2] / one[0] for one in rounds]))
    print("its CPU beside 1,000 / beside 100:", _spread([one[3] / one[1] for one in rounds]))
    more = await _connect(url, 900)
    print("share of a processor with 1,000 idle connections:", _spread(await _idle_share(cell)))
    await _close([*few, *more])
