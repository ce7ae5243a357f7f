"""Runs commands as a user without privileges, whoever runs the tests."""

import os
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

NOBODY = 65534
WITHOUT_CAPABILITIES = ("setpriv", "--bounding-set=-all", "--inh-caps=-all")


class User(NamedTuple):
    home: Path
    prefix: tuple[str, ...]
    """Goes before a command. It ends with `env`, so further variables may follow."""


@contextmanager
def unprivileged_user() -> Iterator[User]:
    """Give an empty home and a clean environment. Root becomes `nobody`.

    If `nobody` cannot reach the checkout or Python, as below /root, root gives up all its capabilities instead.
    """
    with tempfile.TemporaryDirectory() as home:
        parents = (*Path(__file__).resolve().parents, *Path(sys.executable).resolve().parents)
        if os.geteuid() != 0:
            switch = ()
        elif all(parent.stat().st_mode & 0o001 for parent in parents):
            os.chown(home, NOBODY, NOBODY)
            switch = ("setpriv", f"--reuid={NOBODY}", f"--regid={NOBODY}", "--clear-groups")
        else:
            switch = WITHOUT_CAPABILITIES
        yield User(Path(home), (*switch, "env", "-i", f"HOME={home}", "PATH=/usr/bin:/bin", "LANG=C.UTF-8"))
