"""A `Workbench` with best-effort determinism, and a short notation for results.

A result such as `xr` has the update `x` and the reply `r`. The update `_` is empty, and `-` is no result.
"""

from typing import Any

import msgspec
from msgspec.structs import replace

from agreement.pbft.certificates import Signatures
from agreement.pbft.messages import Command, Request
from exec_wrapper.protocol.operator_requests import PREFIX
from replica_manager.byzantine.best_effort import Answer
from replica_manager.byzantine.journal import Entry
from replica_manager.byzantine.settings import Application
from replica_manager.byzantine.settlement import ResultVote, Settle
from tests.agreement.pbft.fake_signer import RULES, FakeSigner, key_of
from tests.replica_manager.byzantine.workbench import Workbench

MALFORMED = PREFIX
"""An operation that is refused when it is delivered."""
_SIGNATURES = Signatures(FakeSigner(*map(key_of, range(8))))


def answer(result: str) -> Answer | None:
    return None if result == "-" else Answer.of(result[0].strip("_").encode(), result[1:].encode())


class SettlingBench(Workbench):
    """Its votes have room for 64 results."""

    def __init__(self, own: int = 1, request_bytes_max: int = 256 * 1024, **options: Any) -> None:
        options.setdefault("application", Application(is_best_effort=True))
        super().__init__(own, rules=replace(RULES, request_bytes_max=request_bytes_max), **options)

    def vote(self, server: int, first: int, *results: str | Answer) -> ResultVote:
        """Return a signed vote."""
        answers = [answer(one) if isinstance(one, str) else one for one in results]
        vote = ResultVote(0, first, tuple(one and one.verdict for one in answers))
        return replace(vote, signature=_SIGNATURES.sign(key_of(server), vote.statement(self.membership)))

    def admit(self, *operations: bytes, **options: Any) -> Request:
        """Deliver a slot with one request."""
        request = self.request(*operations)
        self.deliver(request, **options)
        return request

    def settle(self, first: int, *results: str, submitter: str = "s0") -> Entry:
        """Deliver a settlement of the servers 0, 2 and 3. With the reply `?`, each of them has another one."""
        votes = [
            (peer, self.vote(peer, first, *(one.replace("?", str(peer)) for one in results))) for peer in (0, 2, 3)
        ]
        command = Command(msgspec.msgpack.encode(Settle(first, len(results))))
        updates = [one[0].encode() for one in results]
        return self.deliver(self.request(msgspec.msgpack.encode(votes), *updates, client=submitter, command=command))

    def pad(self, slot: int) -> None:
        """Deliver empty slots up to this one."""
        while self.journal.end.slot < slot:
            self.deliver()
