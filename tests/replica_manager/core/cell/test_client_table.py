"""The limit of the client table: which client is evicted, and when."""

from hashlib import sha256

from replica_manager.core.cell.client_table import PAYLOAD_DIGEST_BYTES, ClientTable, Verdict
from replica_manager.protocol.identifiers import CLIENT_ID_BYTES, ClientId

ONE, TWO, THREE = (ClientId(bytes([number]) * CLIENT_ID_BYTES) for number in (1, 2, 3))


def full_table() -> ClientTable:
    table = ClientTable(2)
    table.open(ONE, 1)
    table.open(TWO, 2)
    return table


def known(table: ClientTable) -> list[bytes]:
    return [row[:CLIENT_ID_BYTES] for row in table.rows()]


def test_the_table_holds_as_many_clients_as_its_limit() -> None:
    assert known(full_table()) == [ONE, TWO]


def test_one_more_client_evicts_the_least_recently_used_one() -> None:
    """A request and a repetition both count as use; a refusal does not."""
    table = full_table()
    table.judge(ONE, 1, b"x", 3)
    table.open(THREE, 4)
    assert known(table) == [ONE, THREE]
    assert table.judge(ONE, 1, b"x", 5) == Verdict(repeats_sequence=3)
    assert known(table) == [THREE, ONE]
    table.judge(THREE, 0, b"x", 6)
    assert known(table) == [THREE, ONE]


def test_a_verdict_has_exactly_one_field_set() -> None:
    """L7: an older number, or the last one with another payload, is neither executed nor answered."""
    table = full_table()
    verdicts = [
        table.judge(ONE, number, payload, 3) for number, payload in ((2, b"x"), (2, b"x"), (2, b"y"), (1, b"x"))
    ]
    assert [tuple(verdict) for verdict in (*verdicts, table.judge(THREE, 1, b"x", 3))] == [
        (True, 0, False, False),
        (False, 3, False, False),
        (False, 0, False, True),
        (False, 0, False, True),
        (False, 0, True, False),
    ]


def test_a_snapshot_keeps_the_order_of_last_use() -> None:
    """A server that continues from a snapshot evicts the same client next."""
    table, again = full_table(), ClientTable(2)
    table.judge(ONE, 1, b"x", 3)
    again.load(table.encode())
    assert len(again) == 2
    assert list(again.rows()) == list(table.rows()) == table.newest_rows(2)[::-1]
    assert known(again) == [TWO, ONE]


def test_a_new_client_has_sent_nothing_that_could_be_repeated() -> None:
    """Number 0 with any payload is no repetition."""
    table = full_table()
    number, digest = bytes(8), bytes(PAYLOAD_DIGEST_BYTES)
    assert list(table.rows()) == [ONE + number + sequence(1) + digest, TWO + number + sequence(2) + digest]


def sequence(number: int) -> bytes:
    return number.to_bytes(8)


def test_a_row_is_a_client_id_two_numbers_and_half_a_digest_in_every_release() -> None:
    table, client = ClientTable(2), ClientId(bytes(24))
    table.open(client, 1)
    table.judge(client, 4, b"p", 9)
    assert table.encode() == client + (4).to_bytes(8) + (9).to_bytes(8) + sha256(b"p").digest()[:16]
