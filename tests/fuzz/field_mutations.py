"""Changes the fields of msgpack values. Most changes of bytes fail to decode, and never reach the rules behind that."""

from collections.abc import Iterator, Sequence
from typing import Any

import msgspec
from msgspec.msgpack import decode, encode

from tests.fuzz.mutations import MUTANT_BYTES_MAX, Mutator

NUMBERS = (0, 1, 2, 3, 4, 255, 256, 2**32, 2**62)


class FieldMutator(Mutator):
    """Changes up to three fields in half of its mutants, and bytes in the others. The corpus consists of arrays."""

    def __init__(self, corpus: Sequence[bytes], seed: int) -> None:
        super().__init__(corpus, seed)
        self._seen: dict[type, list[bytes]] = {}
        """The encoded fields of the corpus, by type."""
        for sample in corpus:
            for array in _arrays(decode(sample)):
                for value in array:
                    self._seen.setdefault(type(value), []).append(encode(value))

    def mutant(self) -> bytes:
        if self.below(2):
            return super().mutant()
        value = decode(self.other())
        for _ in range(1 + self.below(3)):
            self._change_a_field(value)
        return encode(value)[:MUTANT_BYTES_MAX]

    def _pick(self, choices: Sequence[Any]) -> Any:
        return choices[self.below(len(choices))]

    def _change_a_field(self, array: list[Any]) -> None:
        if not array:
            return
        index = self.below(len(array))
        if isinstance(array[index], list) and array[index] and self.below(4):
            self._change_a_field(array[index])
        else:
            array[index] = self._changed(array[index])

    def _changed(self, value: Any) -> Any:
        choice = self.below(8)
        if choice == 0 or value is None:
            return decode(self._pick(self._pick(list(self._seen.values()))))
        if isinstance(value, bool):
            return not value
        if choice <= 2 and type(value) in self._seen:
            return decode(self._pick(self._seen[type(value)]))
        if isinstance(value, int | float):
            return self._pick(NUMBERS) if choice == 3 else value + self._pick((-4, -1, 1, 1, 2, 4, 8))
        if isinstance(value, bytes) and choice <= 5 and (nested := _nested(value)):
            self._change_a_field(nested)
            return encode(nested)
        return self._pick((value[:0], value[1:], value[:-1], value[::-1], value + value[-1:]))


def _nested(data: bytes) -> list[Any]:
    """Return the array that a field of bytes encodes, as a command or the body of an update does."""
    try:
        value = decode(data, type=list[int | bytes | list[Any] | bool | None])
    except msgspec.DecodeError, ValueError:
        return []
    return value


def _arrays(value: Any) -> Iterator[list[Any]]:
    if isinstance(value, list):
        yield value
        for one in value:
            yield from _arrays(one)
