"""Requests of the bidding mix for one replica without a cell, in an order that depends on the seed alone."""

import random
from collections.abc import Callable

from exec_wrapper.protocol.wire import Executed
from rubis_adapter.client_emulator.replies import Reply
from rubis_adapter.client_emulator.transitions import load_mix
from rubis_adapter.client_emulator.visitor import Visitor
from rubis_adapter.population.data_sets import data_set

VISITORS = 20


class MixUsers:
    """Visitors who take turns at random."""

    def __init__(self, size: str, seed: int) -> None:
        """All are at the home page of a site with the data set `size`."""
        table, users = load_mix("bidding"), data_set(size).users
        self._visitors = [Visitor(table, users, seed, number) for number in range(VISITORS)]
        self._random = random.Random(seed)

    def serve(self, count: int, execute: Callable[[bytes], Executed]) -> tuple[list[bytes], list[Executed]]:
        """Have the next requests executed, each made from the reply to the one before; return them and the answers."""
        payloads, answers = [], []
        for _ in range(count):
            visitor = self._random.choice(self._visitors)
            payloads.append(visitor.next_request()[1].encode("auctions.example"))
            answers.append(execute(payloads[-1]))
            head, _, body = answers[-1].reply.partition(b"\r\n\r\n")
            visitor.record_page(Reply(int(head.split(b" ", 2)[1]), body, closes=False))
            visitor.advance()
        return payloads, answers
