"""The service with two defects that few requests trigger: a wrong reply, and a wrong value in the store."""

import sys
from pathlib import Path
from typing import Any

from exec_wrapper.examples.key_value import KeyValueAdapter
from exec_wrapper.main import run


class RarelyWrong(KeyValueAdapter):
    def execute(self, request: bytes, context: Any) -> Any:
        outcome = super().execute(bytes(request).replace(b"fragile", b"spoiled"), context)
        return outcome._replace(reply=b"wrong") if b"rare" in request else outcome


if __name__ == "__main__":
    channel, disk, image = sys.argv[1:]
    sys.exit(run(RarelyWrong(Path(disk)), "unix:" + channel, image))
