"""A key-value service that gives wrong replies while its directory has a file `lie`."""

from collections.abc import Sequence
from pathlib import Path

from exec_wrapper.examples.key_value import KeyValueAdapter
from exec_wrapper.service_adapter import Outcome, RequestContext


class Marked(KeyValueAdapter):
    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self._mark = directory / "lie"

    def execute(self, request: bytes, context: RequestContext) -> Outcome:
        outcome = super().execute(request, context)
        return outcome._replace(reply=outcome.reply + b"!") if self._mark.exists() else outcome


def create_adapter(arguments: Sequence[str]) -> Marked:
    return Marked(Path(arguments[1]))
