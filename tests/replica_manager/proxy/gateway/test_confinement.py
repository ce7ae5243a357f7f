"""A gateway that has given up root needs no further code, which may be in a place that only root can read."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.slow

CONFINED = """
import os, pwd, sys
from pathlib import Path
from replica_manager.config.loader import examine
from replica_manager.proxy.gateway.mail_form import with_ascii_domain
from replica_manager.proxy_startup import gateway

os.setgroups = os.setgid = lambda _: None
os.setuid = lambda _: sys.meta_path.clear()
gateway._confine(pwd.getpwnam("nobody"), lambda _: None, ())
print(eval(sys.argv[1]))
"""


@pytest.mark.parametrize(
    ("work", "shown"),
    [
        ("with_ascii_domain('a@b\\xfccher.test')", "a@xn--bcher-kva.test"),
        ("examine(Path('spare.toml'), '[limits]\\nrequest_bytes_max = 2_000_000')[0].limits", "2000000"),
        ("examine(Path('spare.toml'), '[cell]\\nname = 1')[1].findings", "name"),
    ],
)
def test_it_works_without_further_imports(work, shown):
    assert shown in subprocess.check_output([sys.executable, "-c", CONFINED, work], text=True)


WITH_NFS = """
import asyncio, socket, sys
from unittest.mock import MagicMock
from replica_manager.proxy.nfs.part import NfsPart, NfsSettings

async def main():
    listening, portmapper = (socket.create_server(("127.0.0.1", 0)) for _ in range(2))
    settings = NfsSettings(listening, bytes(32), (), False, None, False, portmapper)
    part = NfsPart(settings, MagicMock(request_bytes_max=1 << 20, connections_max=8))
    sys.meta_path.clear()
    working = asyncio.create_task(part.work())
    await asyncio.sleep(0)
    assert not working.done(), working.exception()

asyncio.run(main())
"""


def test_it_refuses_nfs_locks_without_further_imports():
    subprocess.run([sys.executable, "-c", WITH_NFS], check=True)
