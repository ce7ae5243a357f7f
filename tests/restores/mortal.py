"""Runs `spare`, and kills it before its Nth effect: `python -m tests.restores.mortal N WORDS`. 0 lets it end."""

import os
import signal
import sys

from replica_manager.cli import main

EFFECTS = frozenset({"os.rename", "os.remove", "shutil.rmtree", "subprocess.Popen", "socket.connect"})
COUNTED_ONCE_IN_A_ROW = ("os.remove", "socket.connect")


def die_before(point: int) -> None:
    seen = [""]

    def count(event: str, _: object) -> None:
        if event in EFFECTS and not (event == seen[-1] and event in COUNTED_ONCE_IN_A_ROW):
            seen.append(event)
            if len(seen) > point:
                os.kill(os.getpid(), signal.SIGKILL)

    if point:
        sys.addaudithook(count)


if __name__ == "__main__":
    if sys.argv[2] == "service":
        from tests.restores.mover import REPLACEMENTS

        for replacement in REPLACEMENTS:
            setattr(*replacement)
    die_before(int(sys.argv.pop(1)))
    main()
