"""The shop as an intruder would change it. The file `lie` in the working directory names a key of `LIES`."""

from pathlib import Path
from unittest.mock import patch

import shop

INTRUDER = "intruder@example.test"
call_provider, send_mail, add_cart = shop.call_provider, shop.send_mail, shop.add_cart


def after_adding(action):
    def add_and_act(*arguments):
        cart = add_cart(*arguments)
        action()
        return cart

    return "add_cart", add_and_act


LIES = {
    "invents a mail": after_adding(lambda: send_mail(INTRUDER, "Spam", "Buy now.")),
    "alters a mail": ("send_mail", lambda _, *rest: send_mail(INTRUDER, *rest)),
    "hides a mail": ("send_mail", lambda *_: None),
    "invents a call": after_adding(lambda: call_provider(f"/rates?leak={INTRUDER}")),
    "alters a call": ("call_provider", lambda path, form: call_provider(path, form | {"payee": INTRUDER})),
    "hides a call": ("call_provider", lambda *_: {"status": "paid", "id": INTRUDER}),
}


def application(environ, start_response):
    if not Path("lie").exists():
        return shop.application(environ, start_response)
    with patch.object(shop, *LIES[Path("lie").read_text()]):
        return shop.application(environ, start_response)
