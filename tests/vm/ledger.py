"""Records the writes that a key-value cell has acknowledged, and checks that it still has them."""

import time
from collections.abc import Iterator
from contextlib import contextmanager

from exec_wrapper.examples.key_value_commands import OK, encode_field, encode_get, encode_set
from tests.vm.framed_users import FramedUsers, User, framed_users
from tests.vm.probe_cell import repeating
from tests.vm.vm_cell import OperatedCell


class Ledger:
    """Writes that the cell has acknowledged. Each ledger uses different keys and values."""

    def __init__(self, cell: OperatedCell) -> None:
        self._cell = cell
        self._name = b"%d" % time.monotonic_ns()
        self.written: dict[bytes, bytes] = {}

    def write(self, users: FramedUsers, count: int) -> None:
        """Send `count` more writes to the first server, each to a new key."""
        user = users.enter(self._cell.servers[0])
        for number in range(len(self.written), len(self.written) + count):
            key, value = b"key %s-%d" % (self._name, number), b"value %s-%d" % (self._name, number)
            assert user.ask(encode_set(key, value)) == OK
            self.written[key] = value

    @contextmanager
    def writing(self) -> Iterator[None]:
        """Keep writing during the block, slowly, since each write is later read back from every server."""
        with framed_users(self._cell) as users, repeating(lambda: self.write(users, 1), pause_s=0.2):
            yield

    def read(self, user: User) -> None:
        """Read every write back."""
        for key, value in self.written.items():
            assert user.ask(encode_get(key)) == OK + encode_field(value)

    def require(self) -> None:
        """Check that each server returns every write, and that all four domains have equal states."""
        with framed_users(self._cell) as users:
            for server in self._cell.servers:
                self.read(users.enter(server))
        digests = self._cell.ask_spare("checkpoint")["digests"]
        assert set(digests) == {*self._cell.domains("active"), *self._cell.domains("passive")}
        assert len(digests) == 4
        assert len(set(digests.values())) == 1
