"""The check after a power cut finds exactly the lost, duplicated and foreign tokens."""

import pytest

from benchmarks.harness.ledger import Ledger
from tests.power_loss.tokens import TOKENS_PER_KEY, Token, stored_tokens


@pytest.mark.parametrize(
    ("entries", "lost_doubled_foreign"),
    [
        ([(b"1.2.0", b"1.2.0;1.2.1;")], (0, 0, 0)),
        ([(b"1.2.0", b"1.2.0;1.2.1;1.2.2;")], (0, 0, 0)),
        ([(b"1.2.0", b"1.2.0;")], (1, 0, 0)),
        ([], (2, 0, 0)),
        ([(b"1.2.0", b"1.2.0;1.2.0;1.2.1;")], (0, 1, 0)),
        ([(b"1.2.0", b"1.2.0;1.2.1;1.2.2;1.2.2;")], (0, 1, 0)),
        ([(b"1.2.0", b"1.2.0;1.2.1;1.2.9;")], (0, 0, 1)),
        ([(b"1.2.0", b"1.2.0;"), (b"1.2.7", b"1.2.1;")], (1, 0, 1)),
    ],
)
def test_two_acknowledged_tokens_and_an_open_one_are_audited(entries, lost_doubled_foreign) -> None:
    ledger = Ledger()
    for index in range(3):
        ledger.sent(Token(1, 2, index).stored)
    for index in range(2):
        ledger.acknowledged(Token(1, 2, index).stored)
    accounts = ledger.audit({"cell": stored_tokens(entries)})
    assert (len(accounts.lost), len(accounts.doubled), len(accounts.foreign)) == lost_doubled_foreign


def test_keys_hold_a_few_tokens_each() -> None:
    """Otherwise every append would write a growing value."""
    assert Token(1, 2, TOKENS_PER_KEY - 1).key != Token(1, 2, TOKENS_PER_KEY).key
