"""A container with the habits of published images, in a real cell."""

import urllib.request
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from urllib.parse import quote

import pytest

from images.catalog import Catalog
from replica_manager.deploy.machine.loopback_ports import free_port
from replica_manager.services.site import open_site
from tests.containers.local_images import PYTHON, TOOLS, base_layer, write_image
from tests.exec_wrapper.adapters.container.conftest import APPLICATION
from tests.vm.probe_cell import ProbeCell
from tests.vm.site_cell import address_of, require_undisturbed
from tests.vm.vm_cell import new_cell_file, write_cell
from tests.waiting import BOOT_TIMEOUT_S, until

pytestmark = [pytest.mark.vm, pytest.mark.long, pytest.mark.needs(*TOOLS)]

DESCRIPTION = """\
name = "habits"
server = "replaceable"
reads = ["/"]
secrets = ["key"]
secret_environment = { KEY = "key" }
[container]
image = "docker-archive:app.tar"
[mail]
senders = ["@shop.example"]
[[outside]]
url = "https://api.example"
kind = "deferred"
methods = ["POST"]
address = "127.0.0.1:1"
"""
ENTRY_POINT = """#!/bin/sh -e
chown -R app /data
exec tini -- gosu app "$@"
"""
COMMAND = "gunicorn --bind [::]:80 --workers 4 --pid /tmp/pid --access-logfile /dev/stdout main:application"


def test_a_container_writes_reads_mails_and_calls(directory: Path, catalog: Catalog, tmp_path: Path) -> None:
    files = {"entry": ENTRY_POINT, "app/main.py": f"import urllib.request\n{APPLICATION}"}
    config = {"WorkingDir": "/app", "ExposedPorts": {"80/tcp": {}}, "Volumes": {"/data": {}}}
    write_image(tmp_path / "app.tar", base_layer(*PYTHON), files, Entrypoint=["/entry"], Cmd=COMMAND.split(), **config)
    (tmp_path / "service.toml").write_text(DESCRIPTION)
    image = open_site(str(tmp_path), catalog).build(catalog)
    gateway = {"address": f"127.0.0.1:{free_port()}", "service": tmp_path}
    file = write_cell(new_cell_file(directory), image, service={"lanes": 2}, gateway=gateway)
    with ProbeCell(file).running() as cell:

        def ask(expression: str) -> str:
            with urllib.request.urlopen(
                f"http://{address_of(cell)}/?{quote(expression)}", None, BOOT_TIMEOUT_S
            ) as reply:
                return reply.read().decode()

        def read_in_parallel() -> bool:
            consoles = directory.rglob("*.console")
            has_lanes = any(b"2 lanes are ready" in path.read_bytes() for path in consoles)
            with ThreadPoolExecutor(4) as pool:
                assert set(pool.map(ask, ["time.sleep(0.05) or open('/data/note').read()"] * 40)) == {"text"}
            return has_lanes

        assert ask("Path('/data/note').write_text('text'), os.getuid()") == "(4, 1000)"
        assert ask("os.environ['KEY'] == open('/run/secrets/key').read()") == "True"
        until(read_in_parallel, "a second lane")
        assert ask("os.system('echo text | sendmail -f a@shop.example b@shop.example')") == "0"
        assert ask("urllib.request.urlopen('https://api.example/', b'text').status // 100") == "2"
        require_undisturbed(cell)
