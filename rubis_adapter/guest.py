"""The entry point of a RUBiS domain. Starts the tiers on the image's database and serves the wrapper protocol.

`python3 -m rubis_adapter.guest --link virtio:NAME --image NAME --database mariadb --data-dir DIR --run-dir DIR`
"""

import argparse
import logging
import shutil
import signal
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

from exec_wrapper.main import run
from exec_wrapper.python_defaults import keep_guest_defaults
from exec_wrapper.restoring import after_restore
from exec_wrapper.service_adapter import ServiceAdapter, configured_lanes, is_updater
from rubis_adapter.adapter import RubisAdapter
from rubis_adapter.databases import open_engine
from rubis_adapter.errors import RubisError
from rubis_adapter.tiers.service_processes import DatabaseKind, ServiceConfiguration, ServiceProcesses
from rubis_adapter.warm_up_requests import WARM_UP_REQUESTS

FAILURE_EXIT_CODE: Final = 1

Serve = Callable[[ServiceAdapter, str, str], int]
"""Serves an adapter over a link, as `exec_wrapper.main.run` does."""


class ReplicaOfRubis:
    """The tiers and the adapter of one replica, which are started and stopped together."""

    def __init__(self, configuration: ServiceConfiguration) -> None:
        """Prepare the replica without starting it."""
        self._update_socket = configuration.run_dir / "updates" / "updates.sock"
        self._lanes, self._is_updater = configuration.lanes, configuration.is_updater
        self.processes = ServiceProcesses(configuration, self._update_socket)
        self._adapter: RubisAdapter | None = None

    @property
    def adapter(self) -> RubisAdapter:
        """The adapter of a started replica."""
        assert self._adapter is not None, "not started"
        return self._adapter

    def start(self) -> None:
        """Start the tiers, then open the adapter. Raises `ProcessFailed` or `MissingProgram`."""
        self.processes.start()
        self.open_adapter()

    def open_adapter(self) -> RubisAdapter:
        """Open an adapter for the running tiers, after closing any previous one."""
        self.close_adapter()
        account = self.processes.web_account
        account.own_directory(self._update_socket.parent)
        engine = open_engine(self.processes.database.administrator_url())
        self._adapter = RubisAdapter(
            engine,
            self.processes.web.socket,
            self._update_socket,
            account,
            lanes=self._lanes,
            lane_sockets=self.processes.lane_sockets,
            close_disk=self._close_disk,
        )
        return self._adapter

    def close_adapter(self) -> None:
        """Close the adapter and leave the tiers running."""
        if self._adapter is not None:
            self._adapter.close()
            self._adapter = None

    def _close_disk(self) -> None:
        self.close_adapter()
        if self._is_updater:
            self.processes.database.tidy()
        self.processes.stop()

    def stop(self) -> None:
        """Close the adapter and shut the tiers down cleanly."""
        self.close_adapter()
        self.processes.stop()

    def kill(self) -> None:
        """Close the adapter and kill the tiers."""
        self.close_adapter()
        self.processes.kill()


def main(arguments: Sequence[str] | None = None, serve: Serve = run) -> int:
    """Run until the service fails or the domain is destroyed, and return the exit code."""
    logging.basicConfig(stream=sys.stderr, level=logging.INFO, format="%(name)s: %(message)s")
    options = _parser().parse_args(arguments)
    if options.initial_data and not options.data_dir.exists():
        _copy_whole(options.initial_data, options.data_dir)
    configuration = ServiceConfiguration(
        options.database,
        options.data_dir,
        options.run_dir,
        options.cache_mib,
        options.web_account,
        is_bound=True,
        lanes=configured_lanes(),
        is_updater=is_updater(),
    )
    replica = ReplicaOfRubis(configuration)
    signal.signal(signal.SIGTERM, _end)
    try:
        replica.start()
        replica.adapter.warm_up(() if configuration.is_updater else WARM_UP_REQUESTS)
        # An emulator does not save its translated code. One page with a query brings back most of it.
        after_restore(lambda: replica.adapter.warm_up([page for page in WARM_UP_REQUESTS if b"ViewItem" in page]))
        return serve(replica.adapter, options.link, options.image)
    except RubisError as error:
        logging.getLogger("rubis_adapter").error("%s", error)
        return FAILURE_EXIT_CODE
    finally:
        replica.stop()


def _copy_whole(source: Path, target: Path) -> None:
    """Copy a directory under a temporary name, so that a killed process leaves no partial `target`."""
    unfinished = target.with_name(f"{target.name}.new")
    shutil.copytree(source, unfinished, dirs_exist_ok=True)
    unfinished.rename(target)


def _end(_signal: int, _frame: object) -> None:
    """Turn SIGTERM into `SystemExit`, so that `main` shuts the tiers down cleanly."""
    raise SystemExit(0)


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="rubis_adapter.guest", description="Run one replica of RUBiS in a domain.")
    parser.add_argument("--link", required=True, help="the channel to the replica manager; see exec_wrapper")
    parser.add_argument("--image", default="", help="name of the image that this domain was booted from")
    parser.add_argument("--database", type=DatabaseKind, choices=list(DatabaseKind), default=DatabaseKind.MARIADB)
    parser.add_argument("--data-dir", type=Path, required=True, help="the database's data directory from the image")
    parser.add_argument("--initial-data", type=Path, help="a data directory to copy if --data-dir does not exist")
    parser.add_argument("--run-dir", type=Path, required=True, help="a short path for sockets and logs")
    parser.add_argument("--cache-mib", type=int, default=32, help="size of the database's page cache, in MiB")
    parser.add_argument(
        "--web-account", help="the account for the web and application servers (default: this process's account)"
    )
    return parser


if __name__ == "__main__":
    keep_guest_defaults()
    sys.exit(main())
