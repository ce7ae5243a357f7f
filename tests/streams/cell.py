"""The chat's cell, with a proxy for HTTP and one for HTTPS."""

import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from images.catalog import Catalog
from replica_manager.deploy.machine.cell import spare_command
from replica_manager.deploy.machine.loopback_ports import free_port
from replica_manager.services.site import open_site
from tests.power_loss.cell import BOOT_S
from tests.replica_manager.intake.certificates import issue
from tests.vm.probe_cell import ProbeCell
from tests.vm.vm_cell import new_cell_file, write_cell
from tests.waiting import until


class Proxy:
    def __init__(self, cell_file: Path, scheme: str, *options: str) -> None:
        self.port = free_port()
        self.url = f"{scheme}://127.0.0.1:{self.port}"
        listen = ("--listen", f"127.0.0.1:{self.port}", "--deadline-s", str(BOOT_S))
        self._command = spare_command("proxy", "-c", str(cell_file), *listen, *options)
        self._log = cell_file.with_name(f"proxy-{scheme}.log")
        self.start()

    def start(self) -> None:
        with self._log.open("ab") as log:
            earlier = log.tell()
            self.process = subprocess.Popen(self._command, stdout=log, stderr=log)
        until(lambda: b"listening" in self._log.read_bytes()[earlier:], "the proxy listens")

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()


class ChatCell(ProbeCell):
    proxies: list[Proxy]

    @property
    def urls(self) -> list[str]:
        """Those of the proxies, and the servers' own."""
        own = [f"http://127.0.0.1:{address.port}" for address in self.client_addresses]
        return [*(proxy.url for proxy in self.proxies), *own]

    def await_all_domains(self) -> None:
        until(lambda: self.serves() and len(self.domains("active")) == 4, "all domains run the server", BOOT_S)


@contextmanager
def chat_cell(directory: Path, catalog: Catalog, driver: str) -> Iterator[ChatCell]:
    image = open_site(Path(__file__).parent / "site", catalog).build(catalog)
    sections = {"drills": {"enabled": True}, "recovery": {"dissent_interval_s": 1}}
    file = write_cell(new_cell_file(directory), image, driver, **sections)
    with ChatCell(file).running() as cell, ExitStack() as stack:
        issue(file.parent)
        certificate, key = file.with_name("site.crt"), file.with_name("site.key")
        cell.proxies = []
        for options in (["http"], ["https", "--tls-certificate", str(certificate), "--tls-key", str(key)]):
            cell.proxies.append(Proxy(file, *options))
            stack.callback(cell.proxies[-1].kill)
        cell.await_all_domains()
        yield cell
