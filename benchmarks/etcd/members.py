"""Runs three members of etcd on loopback."""

import shutil
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import httpx

from benchmarks.harness.programs import running_server
from replica_manager.deploy.machine.cell import wait_until
from replica_manager.deploy.machine.loopback_ports import free_port

_NAMES = ("m0", "m1", "m2")
# The kernel kills the members when their parent exits, even if the parent was killed. Source: setpriv(1).
_DIE_WITH_PARENT = ("setpriv", "--pdeathsig", "KILL")


@dataclass(frozen=True)
class Members:
    """A running cluster."""

    addresses: list[str]
    """Each member's `host:port` for clients."""
    pids: list[int]

    def leader(self) -> str:
        """Return the address of the leader. Raises `NotInTime` if none is elected."""
        wait_until(self._leaders, "etcd has a leader")
        return self._leaders()[0]

    def _leaders(self) -> list[str]:
        with suppress(httpx.TransportError), httpx.Client(trust_env=False) as client:
            metrics = {address: client.get(f"http://{address}/metrics").text for address in self.addresses}
            return [address for address, text in metrics.items() if "\netcd_server_is_leader 1\n" in text]
        return []


@contextmanager
def running_members(directory: Path) -> Iterator[Members]:
    """Run a new cluster, and delete its data afterwards. The members' logs stay in `directory`."""
    addresses = {name: f"127.0.0.1:{free_port()}" for name in _NAMES}
    peers = {name: f"https://127.0.0.1:{free_port()}" for name in _NAMES}
    data = directory / "data"
    shutil.rmtree(data, ignore_errors=True)
    data.mkdir(parents=True)
    with ExitStack() as stack:
        stack.callback(shutil.rmtree, data)
        pids = []
        for name in _NAMES:
            command = _command(data, name, f"http://{addresses[name]}", peers)
            pids.append(stack.enter_context(running_server("etcd", command, directory / f"{name}.log", ready_text="")))
        yield Members(list(addresses.values()), pids)


def _command(data: Path, name: str, client: str, peers: dict[str, str]) -> list[str]:
    options = {
        "name": name,
        "data-dir": str(data / name),
        "listen-client-urls": client,
        "advertise-client-urls": client,
        "listen-peer-urls": peers[name],
        "initial-advertise-peer-urls": peers[name],
        "initial-cluster": ",".join(f"{member}={url}" for member, url in peers.items()),
        "initial-cluster-state": "new",
        "peer-auto-tls": "true",
        "logger": "zap",
        "log-level": "warn",
        # The store keeps every put as a revision, so a long run would exceed the default quota of 2 GiB.
        "quota-backend-bytes": str(8 * 2**30),
    }
    return [*_DIE_WITH_PARENT, "etcd", *(f"--{option}={value}" for option, value in options.items())]
