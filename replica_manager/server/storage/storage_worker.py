"""The thread that writes the agreement log, with group commit.

Batches that arrive during a write are merged into the next one. At low load an entry costs one sync; at high load many
entries share it. The thread takes the waiting batches itself, so the next sync does not wait for the event loop.
"""

import asyncio
import queue
import threading
import time
from collections.abc import Callable

from agreement.storage import StableStorage, Write

IDLE_S = 1.0
"""After this time without a batch, an empty one lets the storage report that its files are gone."""

_Batch = tuple[tuple[Write, ...], int | None, Callable[[], None] | None]


class StorageWorker:
    """Writes batches in order, in one thread. Call `submit` and `close` from the event loop's thread."""

    def __init__(
        self,
        storage: StableStorage,
        on_written: Callable[[int, float], None],
        on_failure: Callable[[Exception], None],
    ) -> None:
        """Start the thread. This must be called in a running event loop, in which the callbacks then run.

        `on_written(token, duration_ms)` reports that everything up to `token` is written. `on_failure(error)` reports
        that the thread has stopped writing.
        """
        self._storage = storage
        self._on_written, self._on_failure = on_written, on_failure
        self._loop = asyncio.get_running_loop()
        self._waiting: queue.SimpleQueue[_Batch | None] = queue.SimpleQueue()
        self._thread = threading.Thread(target=self._run, name="storage-worker", daemon=True)
        self._thread.start()

    def submit(self, writes: tuple[Write, ...], token: int) -> None:
        """Write a batch after all earlier ones."""
        self._waiting.put((writes, token, None))

    def submit_application(self, writes: tuple[Write, ...], on_written: Callable[[], None]) -> None:
        """Write a batch of application data after all earlier batches. `on_written` is called in the event loop."""
        self._waiting.put((writes, None, on_written))

    def close(self) -> None:
        """Write the submitted batches and stop the thread. Blocks for a few syncs at most. The storage stays open."""
        self._waiting.put(None)
        self._thread.join()

    def _run(self) -> None:
        # Any error in this thread must end the process, which would otherwise wait for its writes forever.
        try:
            while self._write_next():
                pass
        except Exception as error:  # noqa: BLE001
            self._loop.call_soon_threadsafe(self._on_failure, error)

    def _write_next(self) -> bool:
        """Write all waiting batches as one, and return whether to continue."""
        batches, is_last = self._take_waiting()
        if batches:
            merged = [write for writes, _, _ in batches for write in writes]
            started = time.perf_counter()
            self._storage.write(merged)
            self._loop.call_soon_threadsafe(self._report, batches, (time.perf_counter() - started) * 1000.0)
        return not is_last

    def _take_waiting(self) -> tuple[list[_Batch], bool]:
        """Wait for a batch. Return all waiting batches, and whether `close` was called."""
        batches: list[_Batch] = []
        while not batches or not self._waiting.empty():
            try:
                batch = self._waiting.get(timeout=IDLE_S)
            except queue.Empty:
                self._storage.write(())
                continue
            if batch is None:
                return batches, True
            batches.append(batch)
        return batches, False

    def _report(self, batches: list[_Batch], duration_ms: float) -> None:
        tokens = [token for _, token, _ in batches if token is not None]
        if tokens:
            self._on_written(tokens[-1], duration_ms)
        for _, _, on_written in batches:
            if on_written is not None:
                on_written()
