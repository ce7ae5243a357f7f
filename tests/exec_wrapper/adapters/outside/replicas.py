"""Generic adapters that each have a network namespace of their own, as in a domain, and a test that plays the cell."""

import ctypes
import hashlib
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any
from urllib.parse import quote

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from exec_wrapper.adapter_contract import state_parts
from exec_wrapper.adapters.http import mounts
from exec_wrapper.adapters.http.adapter import GenericAdapter
from exec_wrapper.adapters.outside import sendmail_program
from exec_wrapper.protocol import outside_messages as m
from exec_wrapper.protocol.description import Barrier, Description, Directory, OutsideRule, Process, StoreSpec
from exec_wrapper.service_adapter import Outcome, RequestContext, SequencedUpdate
from images.services.outside import authority_of, certificate_for
from tests.needs import need
from tests.scratch import scratch_directory

HOST, ADDRESS = "shop-api.test", "198.51.100.7"
"""They exist only in the namespaces of the replicas."""
HOOK, LOOKUP, PAY = f"http://{HOST}/hook", f"https://{HOST}/lookup", f"https://{HOST}/pay"
RULES = [
    OutsideRule(HOOK, ["POST"], m.DEFERRED),
    OutsideRule(LOOKUP, ["GET"], m.LOOKUP),
    OutsideRule(PAY, ["POST"], m.EFFECT),
]
KEY = Ed25519PrivateKey.from_private_bytes(bytes(range(32)))
_CLONE_NEWNET = 0x40000000


def request(expression: str, method: str = "POST") -> bytes:
    """Return the request that makes `calling_site` evaluate the expression."""
    return f"{method} /?{quote(expression)} HTTP/1.1\r\nHost: site\r\n\r\n".encode()


def body(reply: bytes | None) -> str:
    assert reply is not None, "the read was declined"
    return reply.partition(b"\r\n\r\n")[2].decode()


class Replica:
    """Has the methods of its adapter, and calls them in the thread that is in its namespace."""

    def __init__(self, description: Description) -> None:
        self.description = description
        self._thread, self._is_stopped = ThreadPoolExecutor(1), False
        self.inside(enter_namespace)
        self.adapter = self.inside(GenericAdapter, description)

    def inside(self, function: Callable[..., Any], *arguments: Any) -> Any:
        return self._thread.submit(function, *arguments).result()

    def __getattr__(self, name: str) -> Callable[..., Any]:
        return lambda *arguments: self.inside(getattr(self.adapter, name), *arguments)

    def state(self) -> list[bytes]:
        return self.inside(state_parts, self.adapter)

    def stop(self) -> None:
        if not self._is_stopped:
            self._is_stopped = True
            self.close()
            self._thread.shutdown()


def enter_namespace() -> None:
    assert ctypes.CDLL(None).unshare(_CLONE_NEWNET) == 0, "the test needs root"
    subprocess.run(["busybox", "ip", "link", "set", "lo", "up"], check=True)
    mounts.enter_private_namespace()
    with tempfile.NamedTemporaryFile("w") as hosts:
        print(f"127.0.0.1 localhost\n{ADDRESS} {HOST}", file=hosts, flush=True)
        os.chmod(hosts.name, 0o644)
        subprocess.run(["mount", "--bind", hosts.name, "/etc/hosts"], check=True)


class Cell:
    """Orders requests, requires all active replicas to agree on each, and plays the gateway."""

    def __init__(self, root: Path, shim_library: str, stack: ExitStack) -> None:
        self.root, self._shim_library, self._stack = root, shim_library, stack
        self.active: list[Replica] = []
        self.updates: list[SequencedUpdate] = []
        self.now_us = time.time_ns() // 10**9 * 10**6
        self._certificate = certificate_for([HOST], root / "secrets")
        (root / "site.crt").write_text(authority_of(self._certificate.read_text()))

    def describe(self, **changes: Any) -> Description:
        root = tempfile.mkdtemp(dir=self.root)
        os.chmod(root, 0o755)
        address = f"unix:{root}/web/http"
        gunicorn = [sys.executable, "-m", "gunicorn", "--no-control-socket", "--timeout=0", "--preload"]
        application = Process(
            "app",
            [*gunicorn, "--log-level=critical", "--bind", address, "calling_site:application"],
            working_directory=str(Path(__file__).parent),
            directories=[Directory(f"{root}/web")],
            ready_address=address,
            stop_signal="SIGKILL",
            replace_workers=changes.pop("replace_workers", True),
        )
        description = Description(
            "shop",
            address,
            environment={
                "DATA": f"{root}/data",
                "SENDMAIL": sendmail_program.__file__,
                "AUTHORITY": f"{self.root}/site.crt",
            },
            processes=[application],
            barrier=Barrier(),
            stores=[StoreSpec("files", "data", {"path": f"{root}/data"})],
            state_directory=f"{root}/state",
            run_directory=f"{root}/run",
            shim_path=self._shim_library,
            read_prefixes=["GET /"],
            lane_directories=[f"{root}/web"],
            has_own_network=True,
            outside=RULES,
            gateway_keys=[KEY.public_key().public_bytes_raw().hex()],
            outside_address=ADDRESS,
            outside_certificate=str(self._certificate),
        )
        return replace(description, **changes)

    def start(self, description: Description) -> Replica:
        replica = Replica(description)
        self._stack.callback(replica.stop)
        return replica

    def context(self) -> RequestContext:
        sequence = self.active[0].cursor()
        return RequestContext(sequence, self.now_us, hashlib.sha256(b"%d" % sequence).digest())

    def order(self, payload: bytes) -> Outcome:
        self.now_us += 1_000_000
        context = self.context()
        first, *others = [replica.execute(payload, context) for replica in self.active]
        assert others == [first] * len(others)
        self.updates += [SequencedUpdate(context.sequence, first.update)] if first.update else []
        return first

    def run(self, expression: str) -> str:
        return body(self.order(request(expression)).reply)

    def submit(self, payload: bytes) -> m.Status:
        """Order a request whose reply is meant for the gateway."""
        reply = self.order(payload).reply
        status = m.read_status(reply)
        assert status is not None, reply
        return status

    def tell(self, kind: str, *fields: Any, **named: Any) -> m.Status:
        return self.submit(m.encode_message(m.Message(kind, *fields, **named), self.now_us, KEY.sign))

    def claim(self, identity: str, step: int) -> Any:
        status = self.tell(m.CLAIM, identity, step, f"nonce{step}")
        assert status.state == m.CLAIMED
        return m.unpack(m.Claimed, status.body).item

    def resume(self, parked: m.Status, answer: m.Answer) -> m.Status:
        return self.tell(m.RESUME, parked.id, parked.step, f"nonce{parked.step}", m.pack(answer))

    def deliver(self) -> list[Any]:
        """Empty the outbox, and return what was in it."""
        listing, items = m.unpack(m.Listing, self.tell(m.LIST).body), []
        for identity, step in (*listing.mail, *listing.deferred):
            items.append(self.claim(identity, step))
            self.tell(m.DONE, identity, step)
        return items

    def notices(self, kind: str) -> list[str]:
        return [notice.text for notice in self.active[0].take_notices() if notice.kind == kind]


@contextmanager
def empty_cell(shim_library: str) -> Iterator[Cell]:
    need("busybox")
    with scratch_directory() as root, ExitStack() as stack:
        yield Cell(root, shim_library, stack)
