"""Redis with its relay, outside an image.  `$SPARE_TEST_REDIS` names another server program, such as Valkey's."""

import os
import secrets
import socket
import subprocess
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

from exec_wrapper.adapters.http.exchange import accepts_connections
from exec_wrapper.adapters.http.service import Service
from exec_wrapper.protocol.description import Description, Process, StoreSpec, live_directories
from exec_wrapper.stores.redis import make_store
from exec_wrapper.stores.redis.protocol import Command, Connection
from exec_wrapper.stores.redis.server import PORT, redis_server
from images.overlay import PROJECT_ROOT
from tests.needs import need
from tests.scratch import scratch_directory
from tests.waiting import until

PROGRAM = os.environ.get("SPARE_TEST_REDIS", "/usr/bin/redis-server")
NOW_US = 1_700_000_000 * 10**6


def native_redis(
    root: Path | str, run_directory: Path | str, password_file: str = ""
) -> tuple[str, list[Process], StoreSpec]:
    """Return the host, the processes and the store.  The port is fixed, so each instance has its own address."""
    need(PROGRAM, "root")
    host = f"127.{2 + secrets.randbelow(250)}.{secrets.randbelow(256)}.{1 + secrets.randbelow(254)}"
    directories = (f"{root}/redis", f"{root}/redis-sockets", str(run_directory), str(PROJECT_ROOT))
    return host, *redis_server(PROGRAM, "root", *directories, host, password_file)


def words(line: str) -> list[bytes]:
    return line.encode().split()


class Client(Connection):
    """A connection of the service."""

    def __init__(self, host: str) -> None:
        self.socket = socket.create_connection((host, PORT), timeout=60)
        self._stream = self.socket.makefile("rb")

    def run(self, *lines: str) -> Any:
        """Return the reply to the last command; an error is returned too."""
        self.send(map(words, lines))
        return [self.read() for _ in lines][-1]

    def exchange(self, commands: list[Command]) -> list[bytes]:
        self.send(commands)
        return [self.read_encoded() for _ in commands]


class Instance:
    """A running server and relay, with their store."""

    def __init__(self, root: Path, shim_library: str, password_file: str = "") -> None:
        self.host, processes, spec = native_redis(root, root / "run", password_file)
        self.description = Description(
            "redis",
            "unix:/none",
            processes=processes,
            stores=[spec],
            state_directory=f"{root}/state",
            run_directory=f"{root}/run",
            shim_path=shim_library,
        )
        self.data_directory = live_directories(self.description)[spec.name]
        self.service = Service(self.description)
        self.store = make_store(spec.name, spec.options)

    def connect(self) -> closing[Client]:
        return closing(Client(self.host))

    def set_request(self, time_us: int = NOW_US, seed: int = 0) -> None:
        """The relay keeps the time and the seed of the latest request."""
        with self.service.shim.request(time_us, b"%d" % seed):
            pass

    def run(self, *lines: str) -> Any:
        with self.connect() as client:
            return client.run(*lines)

    def content(self) -> list[bytes]:
        return list(self.store.snapshot_records())

    def reset(self) -> None:
        if not self.service.are_databases_running():
            self.store.close()
            self.service.kill_databases()
            self.service.start_databases()
        self.store.allow_writes(disconnect=True)
        self.store.take_state(iter(()))
        self.set_request()


@contextmanager
def running_instance(shim_library: str, password_file: str = "") -> Iterator[Instance]:
    with scratch_directory() as root:
        instance = Instance(root, shim_library, password_file)
        with closing(instance.service), closing(instance.store):
            instance.service.start_databases()
            yield instance


@contextmanager
def plain_server(directory: Path) -> Iterator[str]:
    """Yield the socket of an ordinary server."""
    need(PROGRAM)
    path = directory / "plain.sock"
    with subprocess.Popen([PROGRAM, "--port", "0", "--save", "", "--unixsocket", path, "--dir", directory]) as server:
        try:
            until(lambda: server.poll() is not None or accepts_connections(f"unix:{path}"), "Redis listens")
            yield str(path)
        finally:
            server.kill()


def plain_dump(directory: Path, *lines: str) -> Path:
    """Return the file that an ordinary server writes."""
    with plain_server(directory) as path, closing(Connection(path)) as connection:
        connection.call_all([*map(words, lines), [b"SAVE"]])
    return directory / "dump.rdb"
