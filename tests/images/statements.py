"""Approves or revokes an image in a catalog."""

from images.approval_files import sign_statement, store_signed


def add_statement(catalog, ledger, key, action, image, servers, at_us):
    statement, content = sign_statement(ledger, key, action, image, servers, at_us)
    store_signed(catalog, ledger.service, key.public, content)
    return statement
