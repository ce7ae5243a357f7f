"""The key-value service under another name."""

from collections.abc import Sequence

from exec_wrapper.examples import key_value


def create_adapter(arguments: Sequence[str]) -> key_value.KeyValueAdapter:
    adapter = key_value.create_adapter(arguments)
    adapter.service = "renamed"
    return adapter
