"""A cell on the hosts of a test bed, which is operated with the commands of this checkout."""

import contextlib
import json
import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import tomlkit

from images.programs import add_program
from tests.hosts.layers import CURRENT, package_of
from tests.hosts.testbed import TIMEOUT_S, Bed, Guest, paced
from tests.needs import need
from tests.waiting import until

SITE = Path(__file__).with_name("token_site.py")
WRAPPER = ["env", "PYTHONPATH={program}", "python3", "-m", "exec_wrapper", "--link", "unix:{channel}", SITE.stem]
SPARE = (sys.executable, "-m", "replica_manager")
ENVIRONMENT = {**os.environ, "PYTHONPATH": str(Path(__file__).parents[2]), "COLUMNS": "1000"}
# A restore runs WRAPPER on this machine, so `python3` must find the wrapper, as in an activated environment.
ENVIRONMENT["PATH"] = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
UNITS = ("spare-server@0", "spare-server@1", "spare-witness@0")
STATE = "/var/lib/spare/shop"
CHANGE = "\n[timeouts]\nlag_ms = 20000\n"
PATIENT = "\n[timeouts]\nelection_ms = 4000\ncrash_ms = 8000\n"
"""For tests that allow no warning. By default, a server causes one if a busy machine pauses it for 500 ms."""


class Site:
    """A cell's directory on this machine, and its hosts."""

    def __init__(
        self,
        bed: Bed,
        directory: Path,
        mode: str = "spare",
        *,
        images: Path | None = None,
        driver: str = "subprocess",
        name: str = "shop",
        hosts: Sequence[Guest] = (),
    ) -> None:
        need("ansible-playbook")
        self.bed, self.directory, self.file = bed, directory / name, directory / name / "spare.toml"
        self.hosts = list(hosts) or bed.start(
            "alpha", "beta", "gamma", *["delta"] * (mode in ("pbft", "rebft")), with_containers=driver == "lxc"
        )
        self.images = images or directory / "images"
        self.options = ["--ssh-config", str(bed.ssh_config), "--images", str(self.images)]
        self._kind = ("--driver", driver, "--mode", mode)
        self.directory.mkdir()
        self.use_version(CURRENT)

    def init(self, service: str, *options: str) -> None:
        hosts = ",".join(host.address for host in self.hosts)
        self.run("init", ".", "--service", service, "--hosts", hosts, *self._kind, *options)

    def use_version(self, version: str) -> None:
        """Choose the package that commands find without `--package`."""
        self.version = version
        shutil.copy(package_of(version), self.directory / "spare-replication_test.deb")

    def build_image(self) -> None:
        """`spare deploy` would do it, but the test bed has no route to Debian's packages."""
        command = [*SPARE, "image", "build", ".", "--directory", self.images]
        subprocess.run(command, cwd=self.directory, env=ENVIRONMENT, check=True)

    @contextlib.contextmanager
    def editing(self) -> Iterator[Any]:
        """Yield the cell file as a document, and save it afterwards."""
        yield (document := tomlkit.parse(self.file.read_text()))
        self.file.write_text(tomlkit.dumps(document))

    def start(self, *words: str) -> subprocess.Popen[str]:
        options = (
            self.options
            if words[0] in ("deploy", "standby") or "--hosts" in words[1:2] or words[1:2] == ("replace",)
            else []
        )
        options = options[:2] if words[1:2] in (("promote",), ("detach",)) else options
        command = [*self.bed.enter, *SPARE, *words, *options]
        pipes = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        return subprocess.Popen(command, cwd=self.directory, env=ENVIRONMENT, text=True, process_group=0, **pipes)

    def run(self, *words: str, code: int = 0) -> str:
        began_s = time.monotonic()
        with self.start(*words) as process:
            output = process.communicate(timeout=3 * TIMEOUT_S)[0]
        print(f"$ spare {' '.join(words)}  ({time.monotonic() - began_s:.0f} s)\n{output}", flush=True)
        assert process.returncode == code
        return output

    def ask(self, *words: str) -> dict[str, Any]:
        """Return the JSON output of a command, which must exit with 0."""
        return json_in(self.run(*words, "-o", "json"))

    def certificate(self, *words: str, code: int = 0) -> str:
        return self.run("certificate", *words, *self.options[:2], code=code)

    def refuse(self, cause: str, *words: str) -> None:
        """The command must fail before it has a plan."""
        before = self.file.read_text()
        output = self.run(*words, code=1)
        assert (cause in output, "plan:" in output, self.file.read_text()) == (True, False, before)

    def interrupt(self, after: str, *words: str) -> None:
        """Press Ctrl-C when the command has printed `after`."""
        with self.start(*words) as process:
            assert any(after in line for line in process.stdout)
            os.killpg(process.pid, signal.SIGINT)
            print(process.communicate(timeout=TIMEOUT_S)[0])
        assert process.returncode == 130

    def fetch(self, host: Guest, token: str = "") -> str:
        """Add a token through the server on `host`, or read all tokens."""
        request = f"'http://{host.address}:7700/{token}', {b'' if token else None}"
        return host.run("python3", f"import urllib.request as web; print(web.urlopen({request}).read().decode())")

    def add_token(self, token: str) -> str:
        """Add a token through the first server, and return all tokens."""
        assert self.fetch(self.hosts[0], token) == "added"
        tokens = self.fetch(self.hosts[0])
        assert token in tokens.split()
        return tokens

    def show(self, script: str) -> list[str]:
        """Run a script on each host, with its unit in `$unit`."""
        return [host.run(f"unit={unit}; {script}") for host, unit in zip(self.hosts, UNITS, strict=True)]

    def processes(self) -> list[str]:
        return self.show("systemctl show --value --property InvocationID $unit")


def add_framed_addresses(document: Any) -> None:
    """Let proxies connect. With `pbft` and `rebft`, they use the public addresses."""
    for server in document["server"] if "witness" in document else ():
        server["framed_address"] = f"{server['host']}:7701"


def token_site(bed: Bed, directory: Path, mode: str = "spare", slot: int = 0, **place: Any) -> Site:
    """Return a site that runs `token_site.py` as child processes. It is not deployed yet."""
    site = Site(bed, directory, mode, **place)
    site.init("key-value", "--slot", str(slot))
    with site.editing() as document:
        document["service"] = {"image": "tokens", "command": [*WRAPPER, "{disk}"], "listen": "http"}
        document["alarm"] = {"command": ["./alarm"]}
        add_framed_addresses(document)
    site.file.write_text("# {{ not a template }}\n" + site.file.read_text())
    (directory / "program").mkdir(exist_ok=True)
    shutil.copy(SITE, directory / "program")
    shutil.copy("/bin/true", site.directory / "alarm")
    add_program(site.images, "tokens", directory / "program")
    return site


def json_in(output: str) -> dict[str, Any]:
    """Return the object in the output of a command. A slow one also reports progress."""
    return json.JSONDecoder().raw_decode(output, output.index("{"))[0]


def wait_for_status(host: Guest, exit_code: int) -> None:
    """Wait until the cell is whole (0) or degraded (3), as seen from one of its hosts."""
    until(paced(lambda: host.attempt("spare status").returncode == exit_code), f"status {exit_code}")


def sabotage(host: Guest, unit: str) -> str:
    """Keep a unit from starting. Return the script that repairs it."""
    path = f"/etc/systemd/system/{unit}.service.d/broken.conf"
    host.write(path, "[Service]\nExecStartPre=/bin/sh -c 'echo error: the disk is on fire; exit 1'\n")
    host.run("systemctl daemon-reload")
    return f"rm {path}; systemctl daemon-reload"
