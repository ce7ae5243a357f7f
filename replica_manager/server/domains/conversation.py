"""Lets a coroutine await a domain's frames one at a time, for work in which the core has no part."""

import asyncio
from collections.abc import Callable, Sequence

from exec_wrapper.protocol.wire import Failed, FromWrapper, WrapperHello
from replica_manager.system.host_load import load_timeout

QUEUED_MAX = 64
"""A domain that follows the protocol never has this many frames unanswered. Further ones are dropped."""


class Conversation:
    """Queues the frames of one domain, until `hand_over`."""

    def __init__(self, timeout_s: float, failure: Callable[[str], Exception]) -> None:
        """`timeout_s` applies to each frame. `failure` makes the error that the methods raise."""
        self.failure = failure
        self._timeout_s = timeout_s
        self._received: asyncio.Queue[FromWrapper | WrapperHello | str] = asyncio.Queue()
        self._pass_frames: Callable[[Sequence[FromWrapper]], None] | None = None
        self._pass_close: Callable[[str], None] = self._received.put_nowait

    def on_hello(self, hello: WrapperHello) -> None:
        """Queue the Hello like a frame."""
        self._received.put_nowait(hello)

    def on_frames(self, frames: Sequence[FromWrapper]) -> None:
        """Take frames from the link."""
        if self._pass_frames is not None:
            self._pass_frames(frames)
            return
        for frame in frames[: max(0, QUEUED_MAX - self._received.qsize())]:
            self._received.put_nowait(frame)

    def on_closed(self, reason: str) -> None:
        """Take the end of the link."""
        self._pass_close(reason)

    async def next(self) -> FromWrapper:
        """Return the next frame, or fail if the domain has timed out, failed or closed its channel."""
        try:
            async with load_timeout(self._timeout_s):
                received = await self._received.get()
        except TimeoutError as error:
            raise self.failure(f"it did not answer within {self._timeout_s:g} s") from error
        if isinstance(received, str):
            raise self.failure(f"its channel ended: {received}")
        if isinstance(received, Failed):
            raise self.failure(f"its wrapper failed: {received.text}")
        return received

    def hand_over(self, on_frames: Callable[[Sequence[FromWrapper]], None], on_closed: Callable[[str], None]) -> None:
        """Pass on everything from now on. Fail if the domain has sent an unrequested frame or closed its channel."""
        if not self._received.empty():
            raise self.failure(f"it sent something that was not requested: {self._received.get_nowait()}"[:200])
        self._pass_frames, self._pass_close = on_frames, on_closed
