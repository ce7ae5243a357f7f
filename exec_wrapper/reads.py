"""The session's runs of reads: the calls to a `ConcurrentReader`, and the frames that answer them."""

from typing import Callable, Tuple, cast

from exec_wrapper.errors import AdapterError
from exec_wrapper.protocol.encoding import encode_read_done
from exec_wrapper.protocol.wire import READ_PREFIXES_MAX, TEXT_BYTES_MAX, Read
from exec_wrapper.service_adapter import ConcurrentReader, RequestContext, ServiceAdapter


class Reads:
    """Opens a run at the first read, and keeps it open until another frame needs the adapter."""

    def __init__(self, adapter: ServiceAdapter, emit: Callable[[bytes], None]) -> None:
        """Take the prefixes and the number of lanes from `adapter`. One that is no `ConcurrentReader` has no prefixes.

        Raises:
            AdapterError: the prefixes do not fit in a `Readable` frame.
        """
        self._reader = cast(ConcurrentReader, adapter)
        self._emit = emit
        self.prefixes: Tuple[bytes, ...] = tuple(adapter.read_prefixes) if isinstance(adapter, ConcurrentReader) else ()
        self.lanes = self._reader.lanes if self.prefixes else 1
        self.is_open = False
        self.reply_bytes_max = 0
        """A longer reply is declined, so that `execute` decides what the client gets instead."""
        if len(self.prefixes) > READ_PREFIXES_MAX or any(len(prefix) > TEXT_BYTES_MAX for prefix in self.prefixes):
            raise AdapterError(
                "read_prefixes may have at most %d entries of at most %d bytes" % (READ_PREFIXES_MAX, TEXT_BYTES_MAX)
            )

    def answer(self, message: Read) -> None:
        """Execute a read in the calling thread."""
        token, sequence, timestamp_us, seed, payload = message
        if payload.startswith(self.prefixes):
            if not self.is_open:
                self._reader.begin_reads()
                self.is_open = True
            reply = self._reader.read(0, payload, RequestContext(sequence, timestamp_us, seed, True))
            if reply is not None and len(reply) <= self.reply_bytes_max:
                self._emit(encode_read_done(token, True, reply))
                return
        self._emit(encode_read_done(token, False, b""))

    def end(self, up_to: int) -> None:
        """End the open run."""
        self.is_open = False
        self._reader.end_reads(up_to)
