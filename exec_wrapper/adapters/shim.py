"""The adapter's side of the shim (`shim.c`): the shared page, and the environment that loads the library."""

import hashlib
import mmap
import os
import struct
from contextlib import contextmanager
from pathlib import Path
from typing import Dict, Iterator, List

SOURCE = Path(__file__).with_name("shim.c")
PYTHON_HOOK = Path(__file__).with_name("python_hook")

# This layout must match `struct shared_page` in shim.c.
_GENERATION = struct.Struct("=Q")
_REQUEST = struct.Struct("=q32sI")
_ACCEPTORS_MAX = 16
_ACCEPTORS = struct.Struct("=I%di" % _ACCEPTORS_MAX)
_ACCEPTORS_OFFSET = _GENERATION.size + _REQUEST.size + 4
_WORD = struct.Struct("=I")
_REFUSED_OFFSET = _ACCEPTORS_OFFSET + _ACCEPTORS.size + 1000 * _WORD.size
_ACCESS_OFFSET = _REFUSED_OFFSET + _WORD.size
_LANE_OFFSET = _ACCESS_OFFSET + _WORD.size
_PAGE_BYTES = 8192

LANES_MAX = 16
READ_WRITE, READ_ONLY, NO_DATABASE = range(3)
"""What a lane may do with the stores. With `NO_DATABASE`, a database closes the lane's connections."""


def compile_command(output: str, source: str = str(SOURCE)) -> List[str]:
    """Return the command that builds the shim."""
    return ["gcc", "-O2", "-shared", "-fPIC", "-fno-delete-null-pointer-checks", "-o", output, source, "-ldl"]


class Shim:
    """Publishes each request's time and seed to the processes that have loaded the shim."""

    def __init__(self, library: str, run_directory: Path, lane: int = 0) -> None:
        """Create the page of a lane in `run_directory`."""
        self._library = library
        self._path = run_directory / ("shim-page-%d" % lane if lane else "shim-page")
        run_directory.mkdir(parents=True, exist_ok=True)
        self._path.unlink(missing_ok=True)
        with self._path.open("x+b") as file:
            # World-writable, because the service's processes update counters in the page whichever user they run as.
            os.fchmod(file.fileno(), 0o666)
            file.truncate(_PAGE_BYTES)
            self._page = mmap.mmap(file.fileno(), _PAGE_BYTES)
        self._generation = 0
        _WORD.pack_into(self._page, _LANE_OFFSET, lane)

    def preloaded(self, environment: Dict[str, str], is_database: bool = False) -> Dict[str, str]:
        """Return `environment` with the variables that load the shim and the Python hook."""
        added = {"SPARE_SHIM_PAGE": str(self._path), "PYTHONHASHSEED": "0"}
        for name, first in (("LD_PRELOAD", self._library), ("PYTHONPATH", str(PYTHON_HOOK))):
            added[name] = first + ":" + environment[name] if environment.get(name) else first
        if is_database:
            added["SPARE_SHIM_DATABASE"] = "1"
        return {**environment, **added}

    @contextmanager
    def request(self, timestamp_us: int, seed: bytes) -> Iterator[None]:
        """Publish a request's time and seed in the page for the duration of the block."""
        derived = hashlib.sha512(b"spare shim\0" + seed).digest()
        request = _REQUEST.pack(timestamp_us, derived[:32], int.from_bytes(derived[32:35], "big"))
        self._page[_GENERATION.size : _REFUSED_OFFSET] = request.ljust(_REFUSED_OFFSET - _GENERATION.size, b"\0")
        self._generation += 1
        self._page[: _GENERATION.size] = _GENERATION.pack(self._generation)
        try:
            yield
        finally:
            self._page[: _GENERATION.size] = bytes(_GENERATION.size)

    def acceptors(self) -> List[int]:
        """Return the ids of the processes that have accepted a connection during the last request."""
        count, *process_ids = _ACCEPTORS.unpack_from(self._page, _ACCEPTORS_OFFSET)
        return [process_id for process_id in process_ids[:count] if process_id > 0]

    def set_access(self, access: int) -> None:
        """Set what the lane may do with the stores, during and between requests."""
        self._page[_ACCESS_OFFSET] = access  # One byte, so that no process ever sees an intermediate value.

    def take_refusal(self) -> bool:
        """Return whether an operation was refused since the last call."""
        was_refused = any(self._page[_REFUSED_OFFSET:_ACCESS_OFFSET])
        _WORD.pack_into(self._page, _REFUSED_OFFSET, 0)
        return was_refused

    def close(self) -> None:
        """Release the page."""
        self._page.close()
