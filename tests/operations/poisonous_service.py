"""The key-value service with a flaw: reading or deleting the key `poison` ends every replica that does it."""

import os
from collections.abc import Sequence

from exec_wrapper.examples.key_value import KeyValueAdapter
from exec_wrapper.examples.key_value import create_adapter as create_correct_adapter
from exec_wrapper.examples.key_value_commands import encode_delete, encode_get
from exec_wrapper.service_adapter import Outcome, RequestContext

POISON = encode_delete(b"poison")
POISONOUS_READ = encode_get(b"poison")


class PoisonousAdapter(KeyValueAdapter):
    """Ends at two requests."""

    def execute(self, request: bytes, context: RequestContext) -> Outcome:
        """Execute a request; two of them end the process."""
        if request in (POISON, POISONOUS_READ):
            os._exit(11)
        return super().execute(request, context)


def create_adapter(arguments: Sequence[str]) -> KeyValueAdapter:
    """Return the adapter for the command line of the correct one."""
    correct = create_correct_adapter(arguments)
    correct.__class__ = PoisonousAdapter
    return correct
