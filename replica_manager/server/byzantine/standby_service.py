"""Keeps a standby's server from running another service than its primary.

The follower would notice that only after it had sent some of the primary's updates.
"""

from pathlib import Path
from typing import Any

from exec_wrapper.protocol.wire import WrapperHello
from replica_manager.core.execution.errors import LinkError
from replica_manager.server.domains.local_domains import ConnectLink, DomainLink
from replica_manager.system.durable_files import replace_file


class StandbyService:
    """Connects only domains that run the service with which this server of a standby was created."""

    def __init__(self, directory: Path, connect: ConnectLink, *, is_new: bool) -> None:
        """With `is_new`, the first domain names the service, and the import checks that name. Raises `OSError`."""
        self._file, self._connect, self._is_new = directory / "standby-service", connect, is_new
        self._name = self._file.read_text(errors="replace") if self._file.exists() else ""

    async def connect(self, *arguments: Any) -> tuple[DomainLink, WrapperHello]:
        """A `ConnectLink`. Raises `LinkError` for another service."""
        link, hello = await self._connect(*arguments)
        try:
            if self._is_new:
                replace_file(self._file, hello.service.encode())
                self._name, self._is_new = hello.service, False
            if self._name not in ("", hello.service):
                raise LinkError(f"it runs {hello.service}, but this standby follows {self._name}; correct [service]")
        except LinkError, OSError:
            link.close()
            raise
        return link, hello
