"""An Internet of two network namespaces without a route out: the gateway's machine, and everything else.

The far side has every address, so a call that a guard should have refused arrives at a server.
"""

import ctypes
import os
import socket
import ssl
import struct
import subprocess
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from socketserver import ThreadingUDPServer
from typing import Any

from exec_wrapper.adapters.http.mounts import enter_private_namespace
from images.services.outside import authority_of, certificate_for
from tests.failover.sites import private_network
from tests.outside.servers import Answer, Call, Endpoint

PUBLIC, PUBLIC_6 = "192.175.48.100", "2620:4f:8000:1::100"
OWN, OWN_SECOND, OWN_6 = "192.175.48.2", "192.175.48.3", "2620:4f:8000::2"
"""Those of the gateway's machine. All these addresses are in the networks of AS112, and look public."""
TLS_HOSTS = ("news.test", "blog.example.test", "pay.test")
_NEAR = f"""\
address add {OWN}/29 dev near
address add {OWN_SECOND}/29 dev near
address add {OWN_6}/64 dev near nodad
link set near up
route add default via 192.175.48.1
route add ::/0 via 2620:4f:8000::1
"""
_FAR = """\
address add 192.175.48.1/29 dev far
address add 2620:4f:8000::1/64 dev far nodad
link set far up
route add local 0.0.0.0/0 dev lo table main
route add local ::/0 dev lo table main
"""
_FILES = {"resolv.conf": "nameserver 192.175.48.1\noptions timeout:30 attempts:1\n", "hosts": "127.0.0.1 localhost\n"}
_CLONE_FS, _CLONE_NEWNS = 0x200, 0x20000


class _Everywhere(Endpoint):
    address_family = socket.AF_INET6
    reached: list[str]

    def server_bind(self) -> None:
        self.socket.bind(("::", self.server_address[1]))

    def verify_request(self, request: Any, client_address: Any) -> bool:
        self.reached.append(request.getsockname()[0].removeprefix("::ffff:"))
        return True


class Internet:
    def __init__(self, directory: Path) -> None:
        self.names: dict[str, list[list[str]]] = {}
        """The addresses of a name in successive look-ups; the last ones stay. Other names have `PUBLIC`."""
        self.queries: list[str] = []
        self.calls: list[Call] = []
        self.reached: list[str] = []
        """The address to which each connection was made."""
        self.answer: Callable[[Call], Answer] = lambda call: Answer(200, call.headers["Host"].encode())
        self.released = threading.Event()
        """Until it is set, names that begin with `lost` get no answer, nor do calls to those with `slow`."""
        self._chain, self.ca_file = certificate_for(TLS_HOSTS, directory), directory / "internet.crt"
        self.ca_file.write_text(authority_of(self._chain.read_text()))
        self._counts: dict[tuple[str, int], int] = {}
        self._directory = directory

    def serve_http(self, stack: ExitStack) -> None:
        for port in (80, 443, 8080):
            server = _Everywhere(self._directory, tls=False, port=port)
            server.answer, server.reached = self._answer, self.reached
            if port == 443:
                server._context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
                server._context.load_cert_chain(self._chain)
            stack.enter_context(server)

    def serve_names(self, stack: ExitStack) -> None:
        server = stack.enter_context(ThreadingUDPServer(("192.175.48.1", 53), self._resolve))
        threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
        stack.callback(server.shutdown)

    def _answer(self, call: Call) -> Answer:
        self.calls.append(call)
        if call.headers["Host"].startswith("slow"):
            self.released.wait(300)
        return self.answer(call)

    def _resolve(self, request: tuple[bytes, socket.socket], client: Any, _server: Any) -> None:
        query, connection = request
        end = query.index(0, 12)
        name, kind = "".join(chr(one) if one > 32 else "." for one in query[13:end]), query[end + 2]
        self.queries += [name] * (kind == 1)
        if name.startswith("lost"):
            self.released.wait(300)
        count = self._counts[name, kind] = self._counts.get((name, kind), 0) + 1
        addresses = self.names.get(name, [[PUBLIC]])[:count][-1]
        family = socket.AF_INET if kind == 1 else socket.AF_INET6
        found = [socket.inet_pton(family, one) for one in addresses if (":" in one) == (kind != 1)]
        records = b"".join(struct.pack("!3HIH", 0xC00C, kind, 1, 0, len(one)) + one for one in found)
        connection.sendto(
            query[:2] + struct.pack("!5H", 0x8180, 1, len(found), 0, 0) + query[12 : end + 5] + records, client
        )


@contextmanager
def private_internet(directory: Path) -> Iterator[Internet]:
    """Move this thread, and all that it starts, to the gateway's machine."""
    internet = Internet(directory)
    with private_network(), _own_resolver(directory), ExitStack() as stack:
        near = os.open("/proc/thread-self/ns/net", os.O_RDONLY)
        stack.callback(os.close, near)
        with private_network():
            _ip(f"link add name far type veth peer name near netns /proc/{os.getpid()}/fd/{near}\n" + _FAR)
            internet.serve_http(stack)
            internet.serve_names(stack)
        _ip(_NEAR)
        internet.serve_http(stack)
        stack.callback(internet.released.set)
        yield internet


def _ip(script: str) -> None:
    subprocess.run(["ip", "-batch", "-"], input=script, text=True, check=True)


@contextmanager
def _own_resolver(directory: Path) -> Iterator[None]:
    """Keep look-ups from this machine's resolver, also where it has a Unix socket."""
    libc, original, place = ctypes.CDLL(None), os.open("/proc/thread-self/ns/mnt", os.O_RDONLY), Path.cwd()
    try:
        enter_private_namespace()
        for name, text in (_FILES | {"nsswitch.conf": "hosts: files dns\n"}).items():
            (directory / name).write_text(text)
            (directory / name).chmod(0o644)
            subprocess.run(["mount", "--bind", directory / name, f"/etc/{name}"], check=True)
        if Path("/run/nscd").exists():
            subprocess.run(["mount", "-t", "tmpfs", "none", "/run/nscd"], check=True)
        yield
    finally:
        assert (libc.unshare(_CLONE_FS), libc.setns(original, _CLONE_NEWNS)) == (0, 0)
        os.chdir(place)
        os.close(original)
