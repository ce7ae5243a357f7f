"""The file in which a domain stores its fault commands, so that they survive a restart."""

import os
from pathlib import Path
from typing import Optional

from .orders import FaultOrder, encode_order


class OrderFile:
    """Stores one fault command per line. Occasions are not stored, so their counts restart with each process."""

    def __init__(self, path: Optional[Path]) -> None:
        """`path` need not exist yet. With `None`, the commands are lost when the process exits."""
        self._path = path

    def read(self) -> bytes:
        """Return the stored commands in their text form."""
        if self._path is None or not self._path.exists():
            return b""
        return self._path.read_bytes()

    def append(self, order: FaultOrder) -> None:
        """Append a command and sync the file."""
        if self._path is None:
            return
        with self._path.open("ab") as file:
            file.write(encode_order(order) + b"\n")
            file.flush()
            os.fsync(file.fileno())
