"""A small shop that knows nothing of replication. Run as a script, it creates its database.

| Request | Does |
| --- | --- |
| `POST /carts` | Writes a row |
| `POST /quotes` | Writes a row, and sends a mail to `email` |
| `GET /prices` | Looks up the exchange rate of each `currency` |
| `POST /orders` | Writes a row, charges it, and marks it as paid. Sends a receipt if `email` is given |
| `GET /orders` | Lists the newest `count` rows |

All rows take their ids from one table, so a write in the middle of an order would change the id that is charged.
"""

import json
import os
import smtplib
import sqlite3
import ssl
from collections.abc import Callable, Iterable, Mapping
from contextlib import closing
from email.message import EmailMessage
from email.utils import formatdate, make_msgid
from http.client import HTTPException
from typing import Any
from urllib.error import HTTPError
from urllib.parse import parse_qsl, urlencode
from urllib.request import Request, urlopen
from wsgiref.types import StartResponse, WSGIEnvironment

PROVIDER = "https://pay.test/v1"
API_KEY = "placeholder"
"""In a cell, the gateway replaces the header that has this key."""
SENDER = "shop@example.test"
TLS = ssl.create_default_context()

Form = Mapping[str, str]


def connect() -> sqlite3.Connection:
    database = sqlite3.connect(os.environ["SHOP_DATABASE"], isolation_level=None)
    database.row_factory = sqlite3.Row
    return database


def call_provider(path: str, form: Form | None = None) -> Any:
    body = None if form is None else urlencode(form).encode()
    request = Request(PROVIDER + path, body, {"Authorization": f"Bearer {API_KEY}"})  # noqa: S310 - always HTTPS
    with urlopen(request, timeout=30, context=TLS) as answer:  # noqa: S310
        return json.load(answer)


def send_mail(recipient: str, subject: str, text: str) -> None:
    mail = EmailMessage()
    mail["From"], mail["To"], mail["Subject"] = SENDER, recipient, subject
    mail["Date"], mail["Message-ID"] = formatdate(), make_msgid(domain="example.test")
    mail.set_content(text)
    with smtplib.SMTP("127.0.0.1", local_hostname="localhost") as smtp:
        smtp.send_message(mail)


def add_cart(database: sqlite3.Connection, form: Form, state: str = "cart") -> dict[str, Any]:
    cursor = database.execute("INSERT INTO orders (item, state) VALUES (?, ?)", (form.get("item", ""), state))
    return {"id": cursor.lastrowid}


def send_quote(database: sqlite3.Connection, form: Form) -> dict[str, Any]:
    cart = add_cart(database, form)
    send_mail(form["email"], f"Quote {cart['id']}", form.get("text", "It costs 10 dollars."))
    return cart


def find_prices(_database: sqlite3.Connection, form: Form) -> dict[str, Any]:
    return {one: 10 / call_provider(f"/rates?{urlencode({'to': one})}")["EUR"] for one in form["currency"].split(",")}


def place_order(database: sqlite3.Connection, form: Form) -> dict[str, Any]:
    order = add_cart(database, form, "pending")
    charge = call_provider("/charges", {"order": str(order["id"]), "item": form["item"], "cents": "1000"})
    database.execute(
        "UPDATE orders SET state = ?, charge = ? WHERE id = ?", (charge["status"], charge["id"], order["id"])
    )
    if "email" in form:
        send_mail(form["email"], f"Receipt {order['id']}", f"You have paid for {form['item']} with {charge['id']}.")
    return order | {"charge": charge["id"]}


def list_orders(database: sqlite3.Connection, form: Form) -> list[dict[str, Any]]:
    return list(map(dict, database.execute("SELECT * FROM orders ORDER BY id DESC LIMIT ?", (form.get("count", 20),))))


PAGES: dict[str, Callable[[sqlite3.Connection, Form], Any]] = {
    "POST /carts": add_cart,
    "POST /quotes": send_quote,
    "GET /prices": find_prices,
    "POST /orders": place_order,
    "GET /orders": list_orders,
}


def application(environ: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
    """Reply in JSON. If a mail or a call fails, the status is 424, and a row that was written stays."""
    page = PAGES.get(f"{environ['REQUEST_METHOD']} {environ['PATH_INFO']}")
    form = dict(parse_qsl(environ["wsgi.input"].read().decode() or environ["QUERY_STRING"]))
    try:
        with closing(connect()) as database:
            status, reply = ("200 OK", page(database, form)) if page else ("404 Not Found", {"error": "no such page"})
    except (OSError, HTTPException) as error:
        text = error.read().decode() if isinstance(error, HTTPError) else str(error)
        status, reply = "424 Failed Dependency", {"error": text}
    start_response(status, [("Content-Type", "application/json")])
    return [json.dumps(reply).encode() + b"\n"]


if __name__ == "__main__":
    with closing(connect()) as new_database:
        new_database.execute("CREATE TABLE orders (id INTEGER PRIMARY KEY, item TEXT, state TEXT, charge TEXT)")
