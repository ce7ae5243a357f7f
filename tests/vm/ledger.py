"""What a key-value cell has acknowledged, and the proof that it still has it."""

import time

from exec_wrapper.examples.key_value_commands import OK, encode_field, encode_get, encode_set
from tests.vm.framed_users import FramedUsers, User, framed_users
from tests.vm.vm_cell import VmCell


class Ledger:
    """Writes that the cell has acknowledged; no two ledgers write alike."""

    def __init__(self, cell: VmCell) -> None:
        """Begin with none."""
        self._cell = cell
        self._name = b"%d" % time.monotonic_ns()
        self.written: dict[bytes, bytes] = {}

    def write(self, users: FramedUsers, count: int) -> None:
        """Have `count` more writes acknowledged by the first server, each of a key of its own."""
        user = users.enter(self._cell.servers[0])
        for number in range(len(self.written), len(self.written) + count):
            key, value = b"key %s-%d" % (self._name, number), b"value %s-%d" % (self._name, number)
            assert user.ask(encode_set(key, value)) == OK
            self.written[key] = value

    def read(self, user: User) -> None:
        """Find all of it."""
        for key, value in self.written.items():
            assert user.ask(encode_get(key)) == OK + encode_field(value)

    def require(self) -> None:
        """All of it is there, whichever server is asked, and the states of all four domains are equal."""
        with framed_users(self._cell) as users:
            for server in self._cell.servers:
                self.read(users.enter(server))
        digests = self._cell.ask_spare("checkpoint")["digests"]
        assert set(digests) == {*self._cell.domains("active"), *self._cell.domains("passive")}
        assert len(digests) == 4
        assert len(set(digests.values())) == 1
