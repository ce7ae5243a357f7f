"""Takes a popular application from its compose file through a lie and a recovery, and times each step.

As root: `python -m tests.vm.shipped NAME [STAGE ...]`. The installation, the image and the site stay in `--work`.
"""

import argparse
import importlib
import shutil
import subprocess
import sys
import time
import tomllib
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import cast

from images.overlay import PROJECT_ROOT
from replica_manager.deploy.machine.cell import config_text, spare_command
from replica_manager.deploy.machine.loopback_ports import free_port
from tests.containers.local_images import registry, write_image
from tests.streams.cell import Proxy
from tests.vm.kept_applications import LIAR, report
from tests.vm.probe_cell import ProbeCell
from tests.vm.shipped import Application, User
from tests.vm.shipped.session import Session
from tests.vm.vm_cell import STALL_START_MS, cell_name, press_ctrl_c, require_equal_states, start_spare
from tests.waiting import BOOT_TIMEOUT_S, until

HERE = Path(__file__).parent
STAGES = ("pack", "convert", "build", "rehearse", "serve")
NO_TELEMETRY = ("DO_NOT_TRACK=1", "SCARF_ANALYTICS=false", "STRAPI_TELEMETRY_DISABLED=true", "CI=true")
NPM = ("npm_config_audit=false", "npm_config_fund=false", "npm_config_update_notifier=false")


@contextmanager
def timed(title: str) -> Iterator[None]:
    began_s = time.monotonic()
    try:
        yield
    finally:
        print(f"== {title}: {time.monotonic() - began_s:.1f} s", flush=True)


class Way:
    def __init__(self, name: str, version: str, work: Path) -> None:
        self._name, self._version, self._work = name, version, work
        self._application = cast(Application, importlib.import_module(f"{__package__}.{name}"))
        self._site = work / "project" / name

    def pack(self) -> None:
        root, layer = self._work / "root", self._work / "layer.tar"
        if not root.exists():
            (partial := self._work / "partial").mkdir(parents=True, exist_ok=True)
            script = HERE / self._name / "install.sh"
            variables = (*NO_TELEMETRY, *NPM, f"VERSION={self._version}")
            subprocess.run(["env", *variables, "sh", "-ex", script], cwd=partial, check=True)
            partial.rename(root)
        one = self._application
        options = ("--numeric-owner", *(f"--exclude={pattern}" for pattern in one.LEFT_OUT))
        subprocess.run(["tar", "--create", *options, "--file", layer, "-C", root, "."], check=True)
        write_image(self._work / "image.tar", one.base(), layer, one.FILES, **one.CONFIG)
        layer.unlink()

    def convert(self) -> None:
        project = self._site.parent
        shutil.rmtree(project, ignore_errors=True)
        shutil.copytree(HERE / self._name / "project", project)
        (self._site / "var").mkdir(parents=True)
        (self._site / "var/images").symlink_to(PROJECT_ROOT / "var/images")
        with registry(self._work / "registry") as served:
            image = served.push(self._work / "image.tar", f"{self._name}:{time.time_ns()}")
            compose = project / "compose.yaml"
            compose.write_text(compose.read_text().replace("$IMAGE", image))
            with timed("spare service new"):
                command = spare_command("service", "new", self._name, "--from", ".")
                done = subprocess.run(command, cwd=project, check=False, stderr=subprocess.PIPE, text=True)
        print(done.stderr, flush=True)
        if refusal := getattr(self._application, "REFUSAL", ""):
            assert (bool(done.returncode), refusal in done.stderr) == (True, True)
            print("refused, as it must be")
            sys.exit(0)
        done.check_returncode()

    def build(self) -> None:
        subprocess.run(spare_command("image", "build", "."), cwd=self._site, check=True)

    def rehearse(self) -> None:
        address, log = f"127.0.0.1:{free_port()}", self._work / "rehearsal.log"
        with start_spare(log, "service", "rehearse", str(self._site), "--listen", address, "--fix") as process:
            with timed("start of the rehearsal"):
                until(lambda: address in log.read_text() or process.poll() is not None, "it listens", BOOT_TIMEOUT_S)
            try:
                self._visit(address).check()
            finally:
                if process.poll() is None:
                    press_ctrl_c(process)
                with timed("end of the rehearsal"):
                    process.wait()
                print(log.read_text(), flush=True)
        assert process.returncode == 0

    def serve(self) -> None:
        file = self._site / "spare.toml"
        document = tomllib.loads(file.read_text())
        # These edits are for the drill, and for a busy machine with other cells.
        document["cell"] |= {"name": cell_name(), "state_dir": "state"}
        document["hypervisor"] |= {"driver": "lxc", "cpu_weight_background": 1.0}
        document["timeouts"] |= {"stall_start_ms": STALL_START_MS}
        document["gateway"]["address"] = f"127.0.0.1:{free_port()}"
        document["drills"] = {"enabled": True}
        file.write_text(config_text(document))
        cell, proxy = ProbeCell(file), None
        try:
            with timed("start of the cell"):
                cell.up()
            proxy = Proxy(file, "http")  # Its deadline outlasts four starts on one machine.
            user = self._visit(f"127.0.0.1:{proxy.port}")
            with timed("live functions"):
                user.watch_live()
            for words in (("drill", "lie", LIAR), ("recover",)):
                with timed(" ".join(words)), ThreadPoolExecutor() as pool:
                    command = pool.submit(cell.spare, *words, "--yes")
                    while not command.done():
                        user.write()
                    command.result()
                    until(cell.serves, "all domains have the server", BOOT_TIMEOUT_S)
                user.await_background_work()
                user.watch_live()
                user.check()
            require_equal_states(cell)
        finally:
            if proxy:
                proxy.kill()
            is_good = report(cell)
            shutil.rmtree(self._work / "logs", ignore_errors=True)
            shutil.copytree(cell.paths.log_directory, self._work / "logs")
            cell.down(purge=True)
        assert is_good

    def _visit(self, address: str) -> User:
        with timed("first page"):
            status, text = Session(address).send("GET", self._application.FIRST_PAGE)
            assert status == 200, text[:2000]
        user = self._application.Client(address)
        with timed("login"):
            user.log_in()
        with timed("five rounds of writes"):
            for _ in range(5):
                user.write()
        with timed("background work"):
            user.await_background_work()
        return user


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.vm.shipped", description=__doc__)
    parser.add_argument("name", choices=sorted(script.parent.name for script in HERE.glob("*/install.sh")))
    parser.add_argument("stages", nargs="*", choices=STAGES, help="by default, all")
    parser.add_argument("--work", type=Path, default=PROJECT_ROOT / "var/shipped")
    parser.add_argument("--version", default="latest", help="the release to install")
    options = parser.parse_args()
    way = Way(options.name, options.version, options.work.resolve() / options.name)
    for stage in options.stages or STAGES:
        with timed(stage):
            getattr(way, stage)()
    return 0


if __name__ == "__main__":
    sys.exit(main())
