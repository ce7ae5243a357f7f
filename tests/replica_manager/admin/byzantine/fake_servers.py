"""Four servers with `rebft` as the command line sees them: control sockets with prepared answers."""

from collections.abc import AsyncIterator, Awaitable, Callable, Collection
from hashlib import sha256
from pathlib import Path
from typing import Any

import msgspec

from exec_wrapper.protocol.wire import StatePart
from replica_manager.admin.pki.cell_keys import ensure_authorities
from replica_manager.admin.pki.signing_keys import ensure_membership
from replica_manager.byzantine.messages import Manifest
from replica_manager.config.loader import load
from replica_manager.config.paths import CellPaths
from replica_manager.protocol.state_digest import StateReader
from replica_manager.server.control.control_socket import ControlSocket
from tests.replica_manager.conftest import LoopThread
from tests.replica_manager.fake_cell import FILE, FakeCell

TEXT = FILE.replace("[cell]\n", '[cell]\nmode = "rebft"\n')
PARTS = (b"first", b"second", b"third")


def report_of(server: int, up: Collection[int] = range(4), count: int = 4, **changes: Any) -> dict[str, Any]:
    """Return the status of a correct server while the servers `up` of `count` are running."""
    weights = [(one, 1) for one in range(count)]
    members = {"epoch": 2, "digest": "ab", "mode": "rebft", "f": 1, "weights": weights, "quorum_weight": 3}
    return {
        "server": server,
        "state": "serving" if len(up) == count else "degraded" if len(up) >= 3 else "not_serving",
        "members": {**members, "clients": ["proxy"]},
        "release": "9.0",
        "view": 5,
        "leader": "s1",
        "passive": [3],
        "following": list(up),
        "delivered": 70,
        "stable": 70,
        "slot": 40,
        "checkpoint": [30, "cd"],
        "domains": [{"domain": f"s{server}.g1", "server": server, "role": "passive" if server == 3 else "active"}],
        **changes,
    }


def manifest_of(parts: Collection[bytes]) -> Manifest:
    reader = StateReader(71)
    for index, data in enumerate(parts):
        reader.take(StatePart(71, index, index == len(parts) - 1, data))
    return Manifest(40, 70, 1, 1, reader.content_digest, b"".join(reader.part_digests))


def event_of(server: int, number: int, kind: str, text: str, at_us: int = 0) -> dict[str, Any]:
    return {"id": number, "at_us": at_us or number, "server": server, "kind": kind, "text": text, "data": {}}


class FakeServer:
    """A test changes `answers` by method, or the snapshot."""

    def __init__(self, number: int) -> None:
        self.number, self.parts, self.manifest = number, PARTS, manifest_of(PARTS)
        self.reads: list[int | None] = []
        self.before_read: Callable[[int | None], Awaitable[None]] | None = None
        result = {
            "slot": 4,
            "client": "proxy",
            "timestamp_us": 1,
            "outcome": "answered",
            "digest": sha256().hexdigest(),
        }
        self.answers: dict[str, Any] = {"status": report_of(number), "explain": result, "handover": "", "submit": {}}
        self.answers |= {"events": [event_of(number, 1, "view_began", "view 5 began")], "read_log": None}
        self.answers |= {"set_aside": {"set_aside": []}, "prune": {"kept": {}}}
        self.answers["resolve"] = {"action": "skip"}
        self.answers["new_key"] = bytes([number + 1]) * 32

    def handlers(self) -> dict[str, Any]:
        prepared = {method: lambda _, method=method: self.answers[method] for method in self.answers}
        return prepared | {"offer": self._offer, "part": self._part}

    def _offer(self, _parameters: dict[str, Any]) -> Any:
        digests = {"digest": self.manifest.content_digest.hex(), "manifest": self.manifest.digest.hex()}
        return self.answers.get(
            "offer", {"domain": f"s{self.number}.g1", "service": "kv", "point": 71, "state_format": 1, **digests}
        )

    async def _part(self, parameters: dict[str, Any]) -> AsyncIterator[bytes]:
        self.reads.append(index := parameters["index"])
        if self.before_read:
            await self.before_read(index)
        yield msgspec.msgpack.encode(self.manifest) if index is None else self.parts[index]


class FakeByzantineCell(FakeCell):
    """The servers, the cell's keys, and the command line."""

    def __init__(self, directory: Path, loop: LoopThread) -> None:
        self.file, self.loop = directory / "spare.toml", loop
        self.file.write_text(TEXT)
        self.config = load(self.file)
        self.paths = CellPaths.of(self.config)
        ensure_authorities(self.config, self.paths.keys)
        ensure_membership(self.config, self.paths.keys)
        self.servers = [FakeServer(number) for number in range(4)]
        self._sockets = [
            ControlSocket(self.paths.control_socket(one.number), one.handlers(), lambda _kind, _data: None)
            for one in self.servers
        ]
        for socket in self._sockets:
            loop.run(socket.open())

    def close(self) -> None:
        for server in range(4):
            self.stop(server)
