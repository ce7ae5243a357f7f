"""`Address`, at the path that docs/reference/python-api.md gives to users' programs."""

from replica_manager.protocol.addresses import Address

__all__ = ["Address"]
