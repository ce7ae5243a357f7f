"""Servers in several languages that run under the shim."""

import ast
import json
import os
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

from exec_wrapper.adapters.shim import Shim
from tests.exec_wrapper.adapters.shim.conftest import NOW_S, SEED

PYTHON_SERVER = """
import socket, sys
listener = socket.socket(fileno=int(sys.argv[1]))
exec(sys.argv[2])
print(flush=True)
while True:
    with listener.accept()[0] as connection:
        connection.sendall(repr(observe()).encode())
"""
NODE_SERVER = """
const observe = eval(process.argv[2]);
require("net").createServer(async (connection) => connection.end(JSON.stringify(await observe())))
  .listen({ fd: Number(process.argv[1]) }, () => console.log());
"""
RUBY_SERVER = """
require "json"
listener = UNIXServer.for_fd(ARGV[0].to_i)
eval(ARGV[1])
$stdout.syswrite(10.chr)
loop { listener.accept.then { |connection| connection.write(observe.to_json); connection.close } }
"""
SERVERS = {
    "python": ([sys.executable, "-c", PYTHON_SERVER], ast.literal_eval),
    "node": (["node", "-e", NODE_SERVER], json.loads),
    "ruby": (["ruby", "-e", RUBY_SERVER], json.loads),
}


class Server:
    """A process that outlives its requests, and answers each with the result of its function `observe`."""

    def __init__(self, shim: Shim, address: str, language: str) -> None:
        self._shim, self._address, self._parse = shim, address, SERVERS[language][1]

    def ask(self, seed: bytes = SEED) -> Any:
        with self._shim.request(NOW_S * 1_000_000, seed), socket.socket(socket.AF_UNIX) as connection:
            connection.settimeout(60)
            connection.connect(self._address)
            return self._parse(connection.makefile().read())


@contextmanager
def serving(shim: Shim, directory: Path, language: str, code: str) -> Iterator[Server]:
    with closing(socket.socket(socket.AF_UNIX)) as listener:
        listener.bind(address := "\0spare-test-" + os.urandom(8).hex())
        listener.listen()
        command = [*SERVERS[language][0], str(listener.fileno()), code]
        environment = shim.preloaded(dict(os.environ))
        options: dict[str, Any] = {"env": environment, "cwd": directory, "pass_fds": [listener.fileno()]}
        with subprocess.Popen(command, stdout=subprocess.PIPE, **options) as process:
            try:
                assert process.stdout.readline() == b"\n", "it must have started before the first request"
                yield Server(shim, address, language)
            finally:
                process.kill()
