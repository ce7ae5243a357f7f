"""Talks to a guest as a replica manager does, and finds its processes."""

import socket
from pathlib import Path

from exec_wrapper.protocol.framing import decode_from_wrapper, encode_frame
from exec_wrapper.protocol.wire import FromWrapper, ToWrapper
from tests.waiting import until

DEADLINE_SECONDS = 120.0


class Manager:
    """The other end of the wrapper's link."""

    def __init__(self, path: Path) -> None:
        self._connection = socket.socket(socket.AF_UNIX)
        self._connection.settimeout(DEADLINE_SECONDS)
        until(lambda: self._connection.connect_ex(str(path)) == 0, "the wrapper listens")
        self._decoder = decode_from_wrapper()

    def ask(self, message: ToWrapper) -> FromWrapper:
        self.say(message)
        return self.hear()

    def say(self, message: ToWrapper) -> None:
        self._connection.sendall(encode_frame(message))

    def hear(self) -> FromWrapper:
        while True:
            for answer in self._decoder.feed(self._connection.recv(65536)):
                return answer

    def close(self) -> None:
        self._connection.close()


def group_members(group: int) -> set[int]:
    found = set()
    for entry in Path("/proc").iterdir():
        if entry.name.isdigit():
            try:
                fields = (entry / "stat").read_text(encoding="utf-8", errors="replace").rpartition(")")[2].split()
            except OSError:
                continue
            if int(fields[2]) == group and fields[0] != "Z":
                found.add(int(entry.name))
    return found
