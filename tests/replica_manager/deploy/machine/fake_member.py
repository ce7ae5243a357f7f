"""A member's process as `spare cell up` sees it: a control socket and signals, nothing behind them.

python fake_member.py BEHAVIOUR SOCKET; behaviours: serve, slow, fail, stubborn (ignores signals), child (starts one),
quiet (no socket), importing (for a while), or =STATE: a server that stays in a state.

The tests start hundreds of these, so it imports little.
"""

import itertools
import json
import os
import signal
import socket
import sys

PARTS = 40


def status(behaviour: str, call_count: int) -> dict[str, object]:
    if behaviour.startswith("="):
        return {"state": behaviour[1:], "waits_for": [1] if behaviour == "=returning" else []}
    if behaviour == "importing" and call_count < PARTS:
        return {"state": "starting", "import": {"domain": "s0.g1", "parts": call_count, "parts_total": PARTS}}
    return {"state": "starting" if behaviour == "slow" and call_count < 3 else "serving"}


def serve(behaviour: str, path: str) -> None:
    os.makedirs(os.path.dirname(path), exist_ok=True)
    if os.path.exists(path):
        os.unlink(path)
    listener, calls = socket.create_server(path, family=socket.AF_UNIX), itertools.count()
    while True:
        with listener.accept()[0] as connection, connection.makefile() as lines:
            for request in map(json.loads, lines):
                assert request["method"] == "status", request
                response = {"id": request["id"], "result": {"release": "9.0", **status(behaviour, next(calls))}}
                connection.sendall(f"{json.dumps(response)}\n".encode())


def main(behaviour: str, path: str) -> None:
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, signal.SIG_IGN if behaviour == "stubborn" else lambda *_: os._exit(0))
    print(f"behaving: {behaviour}", flush=True)
    if behaviour == "fail":
        print("the disk is on fire", flush=True)
        raise SystemExit(7)
    if behaviour == "child":
        import subprocess

        subprocess.Popen(["sleep", "1000"], start_new_session=True)
    if behaviour == "quiet":
        signal.pause()
    serve(behaviour, path)


if __name__ == "__main__":
    main(*sys.argv[1:3])
