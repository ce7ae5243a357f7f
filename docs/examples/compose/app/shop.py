"""A shop that keeps its orders in PostgreSQL. An RQ worker writes their invoices into a volume."""

import os
import secrets
import uuid
from contextlib import closing
from pathlib import Path
from typing import Any

import psycopg2
from flask import Flask, redirect, render_template, request, send_from_directory, session
from flask.typing import ResponseReturnValue
from psycopg2.extras import RealDictCursor
from redis import Redis
from rq import Queue

INVOICES = Path("/data/invoices")

app = Flask(__name__)
app.secret_key = Path("/data/session-key").read_bytes()
counters = Redis.from_url(os.environ["REDIS_URL"], decode_responses=True)
invoice_jobs = Queue("invoices", connection=Redis.from_url(os.environ["REDIS_URL"]))


def _query(statement: str, *values: object) -> list[dict[str, Any]]:
    with closing(psycopg2.connect(os.environ["DATABASE_URL"])) as connection, connection:
        cursor = connection.cursor(cursor_factory=RealDictCursor)
        cursor.execute(statement, values)
        return list(cursor)


@app.get("/")
def show_orders() -> ResponseReturnValue:
    """List the visitor's own orders."""
    orders = _query("SELECT * FROM orders WHERE customer = %s ORDER BY id", session.get("customer"))
    return render_template("orders.html", orders=orders, sold=counters.get("sold") or 0)


@app.post("/orders")
def place_order() -> ResponseReturnValue:
    """Store an order, and leave its invoice to the worker."""
    customer = session.setdefault("customer", str(uuid.uuid4()))
    (order,) = _query(
        "INSERT INTO orders (customer, item) VALUES (%s, %s) RETURNING id", customer, request.form["item"]
    )
    counters.incr("sold")
    invoice_jobs.enqueue(write_invoice, order["id"])
    return redirect("/", 303)


@app.get("/invoices/<name>")
def show_invoice(name: str) -> ResponseReturnValue:
    """Send an invoice to any client that knows its random name."""
    return send_from_directory(INVOICES, name)


def write_invoice(order_id: int) -> None:
    """The worker's job."""
    (order,) = _query("SELECT * FROM orders WHERE id = %s", order_id)
    name = f"{secrets.token_hex(16)}.txt"
    (INVOICES / name).write_text(f"Invoice {order_id} of {order['placed']:%Y-%m-%d %H:%M}: {order['item']}\n", "utf-8")
    _query("UPDATE orders SET invoice = %s WHERE id = %s RETURNING id", name, order_id)
