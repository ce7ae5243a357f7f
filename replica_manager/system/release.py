"""Which program this is."""

from importlib.metadata import version


def release() -> str:
    """Return the version of the installed program, as `spare version` shows it."""
    return version("spare")
