"""Neither a faulty replica nor a client decides what leaves the cell, or what the service is told."""

import json
import re
import time
from functools import partial

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from benchmarks.sites.client import send_to
from exec_wrapper.protocol import outside_messages as messages
from tests.outside.shop_cell import ShopCell, shop_cell
from tests.tiers import release
from tests.waiting import until

pytestmark = [pytest.mark.disk, pytest.mark.netns, pytest.mark.slow, pytest.mark.long, pytest.mark.timeout(1800)]

CUSTOMER = "customer@example.test"
LIES = [f"{verb} a {noun}" for noun in ("mail", "call") for verb in ("invents", "alters", "hides")]


def is_reported(cell: ShopCell, domain: str) -> bool:
    return any(domain in event["data"]["dissenters"] for event in cell.events("request_disputed"))


@pytest.mark.parametrize(
    ("mode", "lies"), [("spare", LIES[::2]), ("rebft", LIES[1::2]), release("spare", LIES), release("rebft", LIES)]
)
def test_a_lying_replica_gets_nothing_out_and_is_replaced(mode: str, lies: list[str]) -> None:
    with shop_cell(mode) as cell:
        for number, lie in enumerate(lies, 1):
            liar = cell.corrupt(lie)
            status, body = cell.send("POST /orders", item=lie, email=CUSTOMER)
            assert (status, json.loads(body)) == (200, {"id": number, "charge": cell.payments.charges[-1]["id"]})
            until(partial(is_reported, cell, liar), f"an alarm names {liar}")
            cell.wait_until_replaced(liar)
            print(f"{liar} {lie}: replaced")
        until(lambda: len(cell.relay.mails) >= len(lies), "the receipts arrive")
        until(lambda: not json.loads(cell.spare("outbox", "list", "-o", "json"))["items"], "the outbox is empty")

        orders = [{"order": str(number), "item": lie, "cents": "1000"} for number, lie in enumerate(lies, 1)]
        assert [call.fields for call in cell.payments.calls] == orders
        receipts = [([CUSTOMER], f"Receipt {order['order']}") for order in orders]
        assert sorted((mail.recipients, mail.message["Subject"]) for mail in cell.relay.mails) == receipts
        cell.require_equal_states()


def test_a_client_cannot_forge_an_answer() -> None:
    with shop_cell() as cell:
        to_server, to_gateway = send_to(cell.client_addresses[0]), send_to(("127.0.0.1", cell.port))
        real_key = Ed25519PrivateKey.from_private_bytes(cell.site.gateway_settings().signing_key)
        cell.kill_gateway()
        parked = to_server(b"POST /orders?item=free HTTP/1.1\r\nHost: shop\r\nContent-Length: 0\r\n\r\n")
        identity = re.search(rb"X-Spare-Outside: parked (\w+) 0", parked)[1].decode()
        paid = messages.pack(messages.Answer(200, body=b'{"status": "paid", "id": "forged"}'))
        claim = messages.Message(messages.CLAIM, identity, nonce="forged")
        # Until a claim has won, the record has an empty nonce.
        forgeries = [claim, *(claim._replace(kind=messages.RESUME, answer=paid, nonce=one) for one in ("forged", ""))]

        now_us = time.time_ns() // 1000
        poll = messages.encode_message(messages.Message(messages.LIST), now_us, real_key.sign)
        assert messages.read_status(to_server(poll)).state == messages.LISTED
        leaked = poll.partition(b"\r\n\r\n")[2][: messages.SIGNATURE_BYTES]
        for sign in (Ed25519PrivateKey.generate().sign, lambda _: bytes(messages.SIGNATURE_BYTES), lambda _: leaked):
            for forgery in forgeries:
                assert to_server(messages.encode_message(forgery, now_us, sign)).startswith(b"HTTP/1.1 403 ")

        cell.start_gateway()
        assert to_gateway(messages.encode_message(forgeries[-1], now_us, real_key.sign)).startswith(b"HTTP/1.1 4")
        until(lambda: "free" in cell.rows(), "the gateway completes the order")
        assert [charge["id"] for charge in cell.payments.charges] == [cell.rows()["free"]["charge"]]
