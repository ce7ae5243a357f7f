"""A container while the adapter runs: its mounts, its output, and how a process enters it."""

import os
import signal
import stat
import subprocess
from collections.abc import Callable
from contextlib import ExitStack, suppress
from dataclasses import replace
from pathlib import Path

from exec_wrapper.adapters.container import privileges
from exec_wrapper.adapters.container.server import Launch, companions, parse_launch
from exec_wrapper.adapters.container.tree import Account, Tree
from exec_wrapper.adapters.container.view import CONSOLE, View
from exec_wrapper.adapters.errors import StartFailed
from exec_wrapper.adapters.http import mounts, process_table
from exec_wrapper.adapters.http.client_address import PEER
from exec_wrapper.protocol.description import Description, Process
from exec_wrapper.protocol.image_interface import OUTSIDE_DOMAIN_VARIABLE

_LANE_PORT_BASE = 61000
"""As in preload/container.c."""
_LAUNCH_BYTES_MAX = 4 << 20
_WEB_SERVERS = ("nginx", "openresty", "haproxy", "lighttpd")
_GUNICORN_OPTIONS = "--workers=1 --max-requests=0 --timeout=0"
"""They override a configuration file. A worker that is recycled, or killed after a pause, would count as a crash."""

_DEVICES = ("/dev/null", "/dev/zero", "/dev/random", "/dev/urandom")


class DatabaseConfinement:
    """Confines the database servers beside a container, where no domain does: in builds and temporary instances.

    The application's SQL functions can run in a store's session, whose user may write files and start programs. So a
    server is trusted no more than the container, and the two may work together.

        way out                               what closes it
        a file or a device of the guest       the server's mounts are read-only, apart from its own directories
        a link that the adapter follows       the adapter's mounts of those directories follow no link
        `..` from a directory of the tree     the server has no /proc, and cannot receive a descriptor

    A replica does without this, because `live_copies` needs hard links from those directories, which cannot cross a
    mount.

    Source: mount_setattr(2), seccomp(2).
    """

    def __init__(self, description: Description, resources: ExitStack) -> None:
        """Make the adapter's mounts, which last as long as `resources`."""
        databases = [process for process in description.processes if process.is_database]
        own = {directory.path for process in databases for directory in process.directories}
        self._writable = sorted({description.run_directory, *own})
        for path in self._writable:
            os.makedirs(path, exist_ok=True)
            mounts.bind(path, path, mounts.NO_LINKS | os.ST_NOSUID | os.ST_NODEV)
            resources.callback(mounts.unmount, path, even_if_busy=True)

    def enter(self, account: Account) -> None:
        """Become a process of a database. This runs between fork and exec."""
        mounts.enter_private_namespace()
        mounts.mount_empty("/proc")
        mounts.seal(self._writable, _DEVICES)
        privileges.stay_out_of_reach(account)
        privileges.refuse_descriptors()


class RunningContainer:
    """The container of a service. All lanes share it."""

    def __init__(self, description: Description) -> None:
        """Make the mounts. The description must have a container, and its run directory must exist."""
        assert description.container is not None
        self.spec = description.container
        self.tree = Tree(self.spec.root)
        self._description = description
        kind, _, port = description.http_address.rpartition(":")
        self.http_port = port if kind.startswith("tcp:") else "0"
        self._launch_path = Path(description.run_directory, "launch")
        if description.has_own_network:  # As in Docker, any user may listen on port 80.
            Path("/proc/sys/net/ipv4/ip_unprivileged_port_start").write_text("0", encoding="ascii")
        with ExitStack() as resources:
            is_outside_domain = OUTSIDE_DOMAIN_VARIABLE in os.environ
            self.databases = DatabaseConfinement(description, resources) if is_outside_domain else None
            self._launch_path.unlink(missing_ok=True)
            self._launch = resources.enter_context(self._launch_path.open("x+b")).fileno()
            os.fchmod(self._launch, 0o622)
            self.view = View(self.tree, description)
            resources.callback(self.view.close)
            self.output = self._forward_output(resources)
            resources.callback(self.kill_all)
            self._resources = resources.pop_all()

    def close(self) -> None:
        """Kill all processes in the tree, and remove its mounts."""
        self._resources.close()

    def _forward_output(self, resources: ExitStack) -> int:
        console = self.tree.resolve(CONSOLE)
        with open(os.open(console, os.O_RDONLY | os.O_NONBLOCK), "rb") as source:
            os.set_blocking(source.fileno(), True)
            output = os.open(console, os.O_WRONLY)
            self.output_reader_id = resources.enter_context(subprocess.Popen(["/bin/cat"], stdin=source, stdout=2)).pid
        resources.callback(os.close, output)
        return output

    def process_ids(self) -> list[int]:
        """Return all processes in the tree. Unlike its tag, a process cannot change its root."""
        return [pid for pid in process_table.process_ids() if process_table.has_root(pid, self.tree.root)]

    def kill_all(self) -> None:
        """Kill all processes in the tree, including the daemons of steps."""
        while found := self.process_ids():
            process_table.send_signal(found, signal.SIGSTOP)
            process_table.kill_all(found)

    def remove_leftovers(self) -> None:
        """Remove the pid files and sockets of an earlier start, which many servers take for a running instance."""
        for inner in self.spec.leftovers:
            self.tree.remove(inner)

    def entrance(self, account: Account, directory: str, has_terminal: bool) -> Callable[[], None]:
        """Return the function with which a new process enters the container."""
        self.tree.make_directory(directory)

        def enter() -> None:
            if not has_terminal:
                os.setsid()  # Apache, and scripts with `kill 0`, signal their whole process group.
            for stream in (1, 2):
                if stat.S_ISFIFO(os.fstat(stream).st_mode):
                    with suppress(PermissionError):
                        os.fchmod(stream, 0o622)
            privileges.enter_tree(self.tree.root, account, directory)

        return enter

    def shim_settings(self, environment: dict[str, str], needed: dict[str, str]) -> dict[str, str]:
        """Return the variables that preload/container.c reads, and those that make servers start one worker.

        `needed` has what the shim adds to an empty environment.
        """
        settings = {"SPARE_SHIM_PORT": self.http_port}
        settings["SPARE_SHIM_LAUNCH"] = str(self._launch_path)
        if environment.get("PYTHONDONTWRITEBYTECODE"):  # In a lane, compiling a read-only hook counts as a write.
            settings["PYTHONDONTWRITEBYTECODE"] = "1"
        options = f"{environment.get('GUNICORN_CMD_ARGS', '')} {_GUNICORN_OPTIONS}"
        kept = "\t".join("{}={}".format(*item) for item in {**needed, **settings}.items())
        workers = {"WEB_CONCURRENCY": "1"} if environment.get("WEB_CONCURRENCY", "0") != "0" else {}
        # gunicorn and uvicorn believe the forwarded headers only from these peers.
        proxies = {"FORWARDED_ALLOW_IPS": environment.get("FORWARDED_ALLOW_IPS", f"127.0.0.1,::1,{PEER}")}
        return {**settings, **workers, **proxies, "GUNICORN_CMD_ARGS": options.strip(), "SPARE_SHIM_KEEPS": kept}

    # ── the server ──

    def launch(self) -> Launch | None:
        """Return how the server of the first lane was started, if it has loaded the shim."""
        return parse_launch(os.pread(self._launch, min(os.fstat(self._launch).st_size, _LAUNCH_BYTES_MAX), 0))

    def may_be_proxy(self, tag: int) -> bool:
        """Return whether the server may pass requests to a process that is not ready yet."""
        launch = self.launch()
        if launch is None:
            return False
        return os.path.basename(launch.program) in _WEB_SERVERS or bool(companions(launch.process_id, tag))

    def sole_server(self, tag: int) -> Launch:
        """Return what an additional lane starts. It cannot run the entry point, which may write to the stores.

        Raises:
            StartFailed: a copy of the server would not be a copy of the whole application.
        """
        launch = self.launch()
        if launch is None:
            raise StartFailed("the container does not listen on the HTTP port itself")
        others = companions(launch.process_id, tag)
        if others:
            raise StartFailed(f"the container runs {', '.join(others)} beside its server")
        return launch

    def is_main(self, process: Process) -> bool:
        """Return whether a process runs the image's entry point."""
        inside = [spec for spec in self._description.processes if spec.root]
        serving = [spec for spec in inside if spec.ready_address == self._description.http_address]
        return any(spec.name == process.name for spec in (serving or inside)[-1:])


def lane_description(description: Description, lane: int) -> Description:
    """Return the description with the port to which the shim moves the server of an additional lane."""
    first, own = description.http_address, f"tcp:127.0.0.1:{_LANE_PORT_BASE + lane}"
    processes = [
        replace(spec, ready_address=own) if spec.ready_address == first else spec for spec in description.processes
    ]
    barrier = description.barrier and replace(description.barrier, address=own)
    return replace(description, http_address=own, processes=processes, barrier=barrier)
