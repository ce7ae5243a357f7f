"""Deals with a kept server's writes outside the stores. Undoing them would cost its memory, so it lives on (J6)."""

from exec_wrapper.adapters.daemons.kept import KeptDaemon
from exec_wrapper.adapters.errors import UnreplicatedWrite, WorkerCrashed
from exec_wrapper.adapters.http.upkeep import Upkeep
from exec_wrapper.protocol import http_messages as http
from exec_wrapper.protocol.wire import UNREPLICATED_FILE, Notice

UNREPLICATED = http.error_reply(
    500,
    "unreplicated-write",
    "The request wrote to a path that is in neither `state` nor `state_exclude`. Its other changes were kept.",
)
_MAPPING = http.error_reply(
    500, "unsupported-change", "The request tried to make a shared mapping writable. Its other changes were kept."
)


class LostWrites:
    """Those of one run."""

    def __init__(self, upkeep: Upkeep, server: KeptDaemon) -> None:
        self._files, self._notify, self._server = upkeep.service.unreplicated, upkeep.notices.append, server
        self.in_background = ""
        """Describes one that no client has caused. It may have been the save of an acknowledged write."""
        self.has_any = False
        """Whether there was one, with or without a client."""
        self.of_open_file = ""
        """Describes one whose file is removed but still open. Nothing would show further writes to it."""

    def check_request(self) -> http.HttpReply | None:
        """Return the error for the client, if there was one since the last check."""
        if (error := self._take()) is None:
            return None
        return UNREPLICATED if isinstance(error, UnreplicatedWrite) else _MAPPING

    def check_background(self) -> None:
        """Note one since the last check."""
        if error := self._take():
            self.in_background = str(error)

    def _take(self) -> WorkerCrashed | None:
        error, removed = self._files.take_error()
        self.has_any |= error is not None
        if isinstance(error, UnreplicatedWrite):
            self._notify(Notice(UNREPLICATED_FILE, error.path))
        if removed and any(path.endswith(tuple(removed)) for path in self._server.deleted_paths().values()):
            self.of_open_file = str(error)
        return error
