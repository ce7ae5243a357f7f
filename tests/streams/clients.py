"""Clients of the chat, on the libraries websockets and httpx. Each notes what its connections have carried."""

import asyncio
import itertools
import random
import ssl
import time
from contextlib import suppress
from dataclasses import dataclass, field

import httpx
from websockets.asyncio.client import ClientConnection, connect
from websockets.exceptions import WebSocketException

ANY_CERTIFICATE = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
ANY_CERTIFICATE.check_hostname, ANY_CERTIFICATE.verify_mode = False, ssl.CERT_NONE
_FAILURES = (OSError, EOFError, WebSocketException, httpx.HTTPError)
_numbers = itertools.count()


@dataclass
class Connection:
    """The record of one connection. The server has said that `received` begins at the line `first`."""

    url: str
    first: int
    reads: bool = True
    is_poll: bool = False
    """Whether it is a series of requests, which may outlast a restart."""
    received: list[str] = field(default_factory=list)
    sent: list[str] = field(default_factory=list)
    opened_s: float = field(default_factory=time.time)
    broken_s: float | None = None
    """When the other side has closed it."""
    close_code: int | None = None
    is_open: bool = True


def open_websocket(url: str) -> connect:
    tls = ANY_CERTIFICATE if url.startswith("https") else None
    return connect("ws" + url.removeprefix("http"), ssl=tls, proxy=None, ping_interval=None, open_timeout=None)


def http_client() -> httpx.AsyncClient:
    return httpx.AsyncClient(verify=ANY_CERTIFICATE, timeout=None, trust_env=False)


def new_text(chance: random.Random) -> str:
    return f"m{next(_numbers)}-" + "x" * chance.choices([0, 200, 70_000], [80, 19, 1])[0]


class Crowd:
    """Clients that reconnect for ever. Some are slow, some never read, and some vanish."""

    def __init__(self, urls: list[str], seed: int) -> None:
        self._urls, self._chance = urls, random.Random(seed)
        self.connections: list[Connection] = []
        self.acknowledged: list[str] = []
        self.is_talking = True
        self._floor = asyncio.Semaphore(2)
        """A speaker keeps it until its messages are back, so that a slow machine gets fewer."""

    def clients(self, count: int) -> list:
        kinds = self._chance.choices([self._websocket, self._events, self._poll], [12, 7, 1], k=count)
        return [self._again(kind, random.Random(self._chance.random())) for kind in [*kinds, self._post, self._post]]

    async def _again(self, kind, chance: random.Random) -> None:
        pause_s = chance.choices([0, 0.3, float("inf")], [17, 2, 1])[0]
        life_s = chance.choices([None, 30], [9, 1])[0]
        while True:
            await asyncio.sleep(chance.uniform(0.1, 2))
            own: list[Connection] = []
            try:
                async with asyncio.timeout(life_s and chance.uniform(0, life_s) * (chance.random() < 0.9) + 0.005):
                    await kind(chance.choice(self._urls), chance, pause_s, own)
            except TimeoutError:
                continue
            except _FAILURES:
                pass
            finally:
                for connection in own:
                    connection.is_open = False
            for connection in own:
                connection.broken_s = time.time()

    def _note(self, connection: Connection, own: list[Connection]) -> Connection:
        self.connections.append(connection)
        own.append(connection)
        return connection

    async def _websocket(self, url: str, chance: random.Random, pause_s: float, own: list[Connection]) -> None:
        socket = await open_websocket(url)
        try:
            connection = self._note(Connection(url, int(await socket.recv()), not pause_s), own)
            talking = asyncio.create_task(self._talk(socket, connection, random.Random(chance.random())))
            try:
                async for text in socket:
                    connection.received.append(text)
                    await asyncio.sleep(pause_s)
            finally:
                connection.close_code = socket.close_code
                talking.cancel()
        finally:
            socket.transport.abort()

    async def _talk(self, socket: ClientConnection, connection: Connection, chance: random.Random) -> None:
        while True:
            await asyncio.sleep(chance.uniform(0, 60 if connection.reads else 300))
            async with self._floor:
                texts = [new_text(chance) for _ in range(chance.choice([1, 1, 4]) * self.is_talking)]
                with suppress(*_FAILURES):
                    for text in texts:
                        connection.sent.append(text)
                        await socket.send(text)
                while texts and connection.reads and texts[-1] not in connection.received:
                    await asyncio.sleep(0.1)

    async def _events(self, url: str, chance: random.Random, pause_s: float, own: list[Connection]) -> None:
        async with http_client() as client, client.stream("GET", url + "/events") as reply:
            reply.raise_for_status()
            rest = ""
            async for piece in reply.aiter_text():
                *events, rest = (rest + piece).split("\n\n")
                for text in (event.removeprefix("data: ") for event in events):
                    if own:
                        own[0].received.append(text)
                    else:
                        self._note(Connection(url, int(text), not pause_s), own)
                await asyncio.sleep(pause_s)

    async def _poll(self, url: str, chance: random.Random, pause_s: float, own: list[Connection]) -> None:
        async with http_client() as client:
            first = int((await client.get(url + "/count")).raise_for_status().text)
            received = self._note(Connection(url, first, is_poll=True), own).received
            while True:
                received += (await client.get(f"{url}/after/{first + len(received)}")).raise_for_status().json()
                await asyncio.sleep(0.5)

    async def _post(self, url: str, chance: random.Random, pause_s: float, own: list[Connection]) -> None:
        async with http_client() as client:
            for _ in range(10 * self.is_talking):
                text, path = new_text(chance), chance.choice(["/say", "/say", "/later/30", "/later/700"])
                (await client.post(url + path, content=text)).raise_for_status()
                self.acknowledged += [text] * (path == "/say")
                assert (await client.get(url + "/sleep/100")).raise_for_status().text == "slept"
                await asyncio.sleep(chance.uniform(0, 1))
