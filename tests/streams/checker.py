"""Disturbs a cell while a crowd chats. The server's file is the plain record of what each client must have got."""

import asyncio
import json
import random
import time
from collections import Counter
from collections.abc import Callable

from tests.streams.cell import ChatCell
from tests.streams.clients import Connection, Crowd
from tests.waiting import eventually

SERVICE_RESTART = 1012


def faults_in(lines: list[str], connections: list[Connection], acknowledged: list[str]) -> list[str]:
    """Return what contradicts the record."""
    places = {text: place for place, text in enumerate(lines)}
    faults = [f"repeated: {text:.20}" for text, count in Counter(lines).items() if count > 1]
    faults += [f"lost: {text:.20}" for text in acknowledged if text not in places]
    for number, one in enumerate(connections):
        if one.received != lines[one.first : one.first + len(one.received)]:
            faults.append(f"connection {number} has got other lines than those from {one.first} on")
        said = [places[text] for text in one.sent if text in places]
        if said != sorted(said) or not all(text in places for text in one.sent[: len(said)]):
            faults.append(f"the messages of connection {number} are reordered, or have a gap")
    return faults


class Campaign:
    def __init__(self, cell: ChatCell, seed: int, tell: Callable[[str], None] = print) -> None:
        self._cell, self._chance, self._tell = cell, random.Random(seed), tell
        self._crowd = Crowd(cell.urls, seed)
        self.faults: list[str] = []

    async def run(self, client_count: int) -> list[str]:
        """Go through all disturbances in a seeded order, and return the faults."""
        disturbances = [self._lie, self._recover, self._kill_server, self._kill_proxy]
        self._chance.shuffle(disturbances)
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(client) for client in self._crowd.clients(client_count)]
            for disturb in [*disturbances, None]:
                await self._await_all_served(client_count)
                step = disturb.__name__.strip("_") if disturb else "the end"
                self._tell(f"{time.strftime('%X')} {len(self._crowd.connections)} connections so far; next: {step}")
                if disturb:
                    await disturb()
            self._crowd.is_talking = False
            await self._await_all_served(client_count)
            for task in tasks:
                task.cancel()
        await asyncio.to_thread(self._cell.await_all_domains)
        await eventually(lambda: self._get("/listeners") == 0, "the server has closed all connections")
        return self._judge()

    def _get(self, target: str):
        status, text = self._cell.fetch(target, port=self._cell.proxies[0].port)
        return json.loads(text) if status == 200 else None

    def _readers(self) -> list[Connection]:
        return [one for one in self._crowd.connections if one.is_open and one.reads]

    async def _await_all_served(self, client_count: int) -> None:
        """Most clients are connected, and each that reads gets a new message, whatever the others do."""
        await asyncio.to_thread(self._cell.await_all_domains)
        await eventually(lambda: len(self._readers()) > client_count * 0.6, "most clients are connected")
        text = f"mark {time.time_ns()}"
        readers = self._readers()
        assert (await asyncio.to_thread(self._cell.fetch, "/say", "POST", text.encode()))[0] == 200
        await eventually(lambda: all(text in one.received or not one.is_open for one in readers), "all have the mark")

    async def _spare(self, *words: str) -> None:
        await asyncio.to_thread(self._cell.spare, *words, "--yes")

    async def _through_restart(self, *words: str) -> None:
        """No connection may close before the restart, and the WebSockets must then get a closing frame."""
        began_s, readers = time.time(), [one for one in self._readers() if not one.is_poll]
        await self._spare(*words)
        await eventually(lambda: not any(one.is_open for one in readers), "the restart has closed all connections")
        restarts_s = [one["at_us"] / 1e6 for one in self._cell.events("server_restarting")]
        restart_s = min(at_s for at_s in restarts_s if at_s > began_s)
        if early := [one for one in readers if one.broken_s and one.broken_s < restart_s]:
            self.faults.append(f"{' '.join(words)}: {len(early)} connections were closed before the restart")
        codes = Counter(one.close_code for one in readers if one.broken_s and one.close_code)
        if set(codes) != {SERVICE_RESTART}:
            self.faults.append(f"{' '.join(words)}: the WebSockets were closed with {dict(codes)}")

    async def _lie(self) -> None:
        await self._through_restart("drill", "lie")

    async def _recover(self) -> None:
        await self._through_restart("recover")

    async def _kill_server(self) -> None:
        """The proxies' connections go on through the other server."""
        server, proxied = self._chance.randrange(2), {proxy.url for proxy in self._cell.proxies}
        readers = [one for one in self._readers() if one.url in proxied]
        await asyncio.to_thread(self._cell.kill_member, "server", server)
        text = f"mark {time.time_ns()}"
        await asyncio.to_thread(self._cell.fetch, "/say", "POST", text.encode(), self._cell.proxies[0].port)
        await eventually(lambda: all(text in one.received or not one.is_open for one in readers), "all have the mark")
        self._tell(f"{sum(bool(one.broken_s) for one in readers)} of {len(readers)} proxied connections were closed")
        await asyncio.to_thread(self._cell.spare, "server", "join", str(server))

    async def _kill_proxy(self) -> None:
        proxy = self._chance.choice(self._cell.proxies)
        proxy.kill()
        await asyncio.to_thread(proxy.start)

    def _judge(self) -> list[str]:
        lines, connections = self._get("/lines"), self._crowd.connections
        disputes = {one["data"]["sequence"]: one["data"] for one in self._cell.events("request_disputed")}
        alarms = [one["data"] for one in self._cell.events("background_skipped", "internal_error")]
        received = sum(len(one.received) for one in connections)
        self._tell(f"{len(lines)} messages, {received} deliveries, {len(connections)} connections")
        liars = {name for one in disputes.values() for name in one["dissenters"]}
        self.faults += [f"alarm: {alarm}" for alarm in alarms]
        self.faults += [f"outvoted: {sorted(liars)}; only one has lied"] * (len(liars) != 1)
        return self.faults + faults_in(lines, connections, self._crowd.acknowledged)
