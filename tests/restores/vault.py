"""A restic repository in memory, served on loopback with restic's REST protocol, and the faults that it can have."""

import base64
import contextlib
import hashlib
import json
import os
import threading
from collections.abc import Callable
from datetime import UTC, datetime
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
from cryptography.hazmat.primitives.poly1305 import Poly1305

from tests.needs import need

PASSWORD = "only for tests"
HANG, HANG_S = -1, 300
_POLYNOMIAL = "25b468838dcb75"
"""Irreducible, as restic's chunker needs it."""


class Vault(ThreadingHTTPServer):
    """An empty repository. Its key is cheap to derive, whereas one of `restic init` costs each call half a second."""

    def __init__(self) -> None:
        need("restic")
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"rest:http://127.0.0.1:{self.server_port}/"
        self.fault: Callable[[str, str], int | None] | None = None
        """Gets the method and the path of a request, and may return an HTTP status for it, or `HANG`."""
        self.closed, self._master = threading.Event(), os.urandom(64)
        config = {"version": 2, "id": os.urandom(32).hex(), "chunker_polynomial": _POLYNOMIAL}
        self.files = {"/config": _seal(self._master, config)}
        self._add_key()
        threading.Thread(target=self.serve_forever, args=(0.02,), daemon=True).start()

    def __exit__(self, *_: object) -> None:
        self.closed.set()
        self.shutdown()
        self.server_close()

    def write_keys(self, directory: Path) -> Path:
        (keys := directory / "backup-keys").mkdir()
        (keys / "password").write_text(PASSWORD)
        return keys

    def names(self, kind: str) -> list[str]:
        """Return the paths of the files of a kind, such as `data`, oldest first."""
        return [name for name in list(self.files) if name.startswith(f"/{kind}/")]

    def flip_bit(self, name: str, share: float = 0.3) -> None:
        data = bytearray(self.files[name])
        data[int(share * len(data))] ^= 1
        self.files[name] = bytes(data)

    def lock(self) -> str:
        """Add the exclusive lock of another host, and return its path."""
        lock = {"time": datetime.now(UTC).isoformat(), "exclusive": True, "hostname": "lost-host", "pid": 1}
        return self._add("locks", _seal(self._master, lock))

    def _add_key(self) -> None:
        salt, master = os.urandom(64), self._master
        derived = hashlib.scrypt(PASSWORD.encode(), salt=salt, n=16, r=1, p=1, dklen=64)
        content = {"encrypt": _text(master[:32]), "mac": {"k": _text(master[32:48]), "r": _text(master[48:])}}
        key = {"kdf": "scrypt", "N": 16, "r": 1, "p": 1, "salt": _text(salt), "data": _text(_seal(derived, content))}
        self._add("keys", json.dumps(key).encode())

    def _add(self, kind: str, data: bytes) -> str:
        self.files[name := f"/{kind}/{hashlib.sha256(data).hexdigest()}"] = data
        return name


def create_repository(directory: Path) -> None:
    """Write `repository` and `backup-keys` as `spare backup --init` does, but with a key that is cheap to derive."""
    for kind in ("data", "index", "keys", "locks", "snapshots"):
        (directory / "repository" / kind).mkdir(parents=True)
    with Vault() as vault:
        vault.write_keys(directory)
        for name, data in vault.files.items():
            (directory / f"repository{name}").write_bytes(data)


def _text(data: bytes) -> str:
    return base64.b64encode(data).decode()


def _seal(key: bytes, document: Any) -> bytes:
    """Encrypt as restic does, with AES-CTR and Poly1305-AES."""
    nonce = os.urandom(16)

    def encrypt(secret: bytes, data: bytes) -> bytes:
        return Cipher(algorithms.AES(secret), modes.CTR(nonce)).encryptor().update(data)

    data = encrypt(key[:32], json.dumps(document).encode())
    return nonce + data + Poly1305.generate_tag(key[48:] + encrypt(key[32:48], bytes(16)), data)


class _Handler(BaseHTTPRequestHandler):
    server: Vault

    def handle(self) -> None:
        with contextlib.suppress(ConnectionError):  # restic was stopped
            super().handle()

    def _answer(self) -> None:
        sent, fault = self.rfile.read(size := int(self.headers.get("Content-Length") or 0)), self.server.fault
        status = fault and fault(self.command, self.path)
        if status == HANG or len(sent) < size:
            self.server.closed.wait(HANG_S)
            return
        status, body = (status, b"") if status else self._serve(sent)
        self.send_response(status)
        self.send_header("Content-Type", "application/vnd.x.restic.rest.v2")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(b"" if self.command == "HEAD" else body)

    def _serve(self, sent: bytes) -> tuple[int, bytes]:
        files, path = self.server.files, self.path
        if self.command == "POST":
            files[path] = sent
            return 200, b""
        if path.endswith("/"):
            sizes = {name: len(data) for name, data in files.copy().items() if name.startswith(path)}
            return 200, json.dumps([{"name": name[len(path) :], "size": size} for name, size in sizes.items()]).encode()
        if (data := files.pop(path, None) if self.command == "DELETE" else files.get(path)) is None:
            return 404, b""
        first, _, last = self.headers.get("Range", "bytes=0-").removeprefix("bytes=").partition("-")
        return 200, data[int(first) : int(last) + 1 if last else None]

    do_GET = do_HEAD = do_POST = do_DELETE = _answer  # noqa: N815

    def log_message(self, *_: Any) -> None:
        pass
