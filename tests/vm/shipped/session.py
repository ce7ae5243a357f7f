"""A client with cookies, for an API that speaks JSON."""

import http.client
import json
from typing import Any

from tests.waiting import BOOT_TIMEOUT_S


class Session:
    """Bodies are in Latin-1, so that any bytes fit."""

    def __init__(self, address: str) -> None:
        self.address = address
        self.headers: dict[str, str] = {}
        self._cookies: dict[str, str] = {}

    @property
    def cookie(self) -> str:
        """As in a browser, a secure cookie is sent to the loopback address."""
        return "; ".join(map("=".join, self._cookies.items()))

    def send(self, method: str, path: str, body: str | None = None, kind: str = "application/json") -> tuple[int, str]:
        connection = http.client.HTTPConnection(self.address, timeout=BOOT_TIMEOUT_S)
        try:
            connection.request(method, path, body, {"Content-Type": kind, "Cookie": self.cookie, **self.headers})
            reply = connection.getresponse()
            self._cookies |= dict(one.split(";")[0].split("=", 1) for one in reply.headers.get_all("Set-Cookie", ()))
            return reply.status, reply.read().decode("latin-1")
        finally:
            connection.close()

    def call(self, method: str, path: str, document: object = None) -> Any:
        status, text = self.send(method, path, None if document is None else json.dumps(document))
        assert 200 <= status < 300, (method, path, status, text[:2000])
        return json.loads(text) if text else None

    def upload(self, path: str, field: str, name: str, content: bytes) -> Any:
        head = f'Content-Disposition: form-data; name="{field}"; filename="{name}"\r\nContent-Type: image/png'
        body = f"--b\r\n{head}\r\n\r\n{content.decode('latin-1')}\r\n--b--\r\n"
        status, text = self.send("POST", path, body, "multipart/form-data; boundary=b")
        assert 200 <= status < 300, (path, status, text[:2000])
        return json.loads(text)
