"""Popular applications, packed as their makers pack them, on the operator's way from a compose file to a cell.

Each has a package here, with `install.sh`, a compose project in `project/`, and what `Application` lists. One that no
cell can serve has `REFUSAL`, a part of the message of its conversion, instead of `Client`.
"""

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Protocol

from tests.containers.local_images import Files


class User(Protocol):
    """Keeps a plain record of what the application has acknowledged."""

    def log_in(self) -> None: ...

    def write(self) -> None: ...

    def await_background_work(self) -> None: ...

    def watch_live(self) -> None: ...

    def check(self) -> None:
        """The application has exactly what the record has."""


class Application(Protocol):
    FIRST_PAGE: str
    LEFT_OUT: tuple[str, ...]
    """Patterns of installed files that the image lacks."""
    FILES: Files
    """The last layer of the image."""
    CONFIG: Mapping[str, object]
    base: Callable[[], Path]
    Client: Callable[[str], User]
