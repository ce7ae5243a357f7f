"""A key-value service that cannot check its disk, and whose state changes if its directory has a file `rot`."""

from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from exec_wrapper.examples.key_value import KeyValueAdapter


class Rotting(KeyValueAdapter):
    check_disk = None  # type: ignore[assignment]

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self._mark = directory / "rot"

    def take_state(self, *arguments: Any, **options: Any) -> Iterator[bytes]:
        if self._mark.exists():
            self._values[b"kept"] = b"rotten"
        return super().take_state(*arguments, **options)


def create_adapter(arguments: Sequence[str]) -> Rotting:
    return Rotting(Path(arguments[1]))
