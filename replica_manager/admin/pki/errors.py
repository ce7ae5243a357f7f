"""Errors in setting up a cell's keys."""


class KeysError(Exception):
    """Raised when a key or certificate is missing, unreadable or belongs to another cell. An operating error.

    The message names the file and the next step. If a peer presents a wrong certificate, the transport logs an event
    instead of raising this error.
    """
