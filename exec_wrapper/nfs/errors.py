"""The ways in which a call fails."""

from exec_wrapper.protocol.nfs.constants import Status


class NfsError(Exception):
    """A well-formed call cannot be carried out. Its changes are discarded, and the client gets `status`."""

    def __init__(self, status: Status) -> None:
        super().__init__(status.name)
        self.status = status


class TooOld(Exception):
    """A change was signed so long ago that it may be a replay. It has no effect, and the front may sign it again."""

    def __init__(self, floor_us: int) -> None:
        super().__init__(f"the stamp is not above {floor_us}")
        self.floor_us = floor_us


def require(condition: bool, status: Status) -> None:
    if not condition:
        raise NfsError(status)
