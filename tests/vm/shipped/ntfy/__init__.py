"""ntfy with accounts, attachments and scheduled messages. Its subscribers use each of its three kinds of stream."""

import base64
import json
import time
import urllib.request
from functools import partial
from typing import Any

from websockets.sync.client import connect

from tests.containers.local_images import Files, base_layer
from tests.vm.shipped.session import Session
from tests.waiting import BOOT_TIMEOUT_S, TIMEOUT_S, until

FIRST_PAGE = "/"
"""It is empty, because the package lacks the web application."""
LEFT_OUT = ()
FILES: Files = {}
CONFIG = {"Entrypoint": ["ntfy"], "Env": ["PATH=/usr/bin:/bin"], "ExposedPorts": {"80/tcp": {}}}
base = partial(base_layer, "ca-certificates", "libatomic1", "libstdc++6", "tini", "tzdata")


class Client(Session):
    def __init__(self, address: str) -> None:
        super().__init__(address)
        self._texts: list[str] = []
        self._attachments: dict[str, str] = {}

    def log_in(self) -> None:
        self.call("POST", "/v1/account", {"username": "owner", "password": "Correct-horse-7"})
        self.headers["Authorization"] = "Basic " + base64.b64encode(b"owner:Correct-horse-7").decode()
        self.headers["Authorization"] = "Bearer " + self.call("POST", "/v1/account/token")["token"]

    def write(self) -> None:
        self._publish()
        text = f"file-{len(self._texts)}"
        stored = self.call("PUT", f"/news?filename=a.txt&message={text}", text * 1000)["attachment"]
        self._attachments[stored["url"].removeprefix("http://127.0.0.1")] = json.dumps(text * 1000)
        self._texts.append(text)

    def await_background_work(self) -> None:
        text = self._publish(delay=str(int(time.time()) + 14))
        assert text not in self._poll()
        until(lambda: text in self._poll(), "the scheduled message is sent", BOOT_TIMEOUT_S)

    def watch_live(self) -> None:
        def events(stream: Any) -> Any:
            return (json.loads(line.removeprefix(b"data: ")) for line in stream if b"{" in line)

        topic = f"//{self.address}/news"
        with (
            urllib.request.urlopen(f"http:{topic}/json", timeout=TIMEOUT_S) as lines,
            urllib.request.urlopen(f"http:{topic}/sse", timeout=TIMEOUT_S) as source,
            connect(f"ws:{topic}/ws") as socket,
        ):
            streams = [events(lines), events(source), map(json.loads, socket)]
            assert [next(one)["event"] for one in streams] == ["open"] * 3
            for _ in range(3):
                text = self._publish()
                for stream in streams:
                    assert next(one["message"] for one in stream if one["event"] == "message") == text

    def check(self) -> None:
        assert sorted(self._poll()) == sorted(self._texts)
        for path, content in self._attachments.items():
            assert self.send("GET", path) == (200, content)
        assert self.call("GET", "/v1/account")["username"] == "owner"

    def _publish(self, **fields: str) -> str:
        text = f"note {len(self._texts)}"
        self.call("POST", "/", {"topic": "news", "message": text, **fields})
        self._texts.append(text)
        return text

    def _poll(self) -> list[str]:
        status, lines = self.send("GET", "/news/json?poll=1")
        assert status == 200, lines
        return [json.loads(line)["message"] for line in lines.splitlines()]
