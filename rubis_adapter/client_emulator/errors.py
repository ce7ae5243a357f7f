"""Errors that prevent an emulation from running. All of them are usage errors.

A failed request is a measurement rather than an error; see `replies.Failure`.
"""

from rubis_adapter.errors import RubisError


class EmulatorError(RubisError):
    """The base class of the client emulator's errors."""


class InvalidTransitionTable(EmulatorError):
    """Raised when a transition table has an unknown name, lacks a row, or has a value that is not a probability.

    Problems outside the tables raise `InvalidSettings`.
    """


class InvalidSettings(EmulatorError):
    """Raised when a setting is out of range, or the open file limit is too low. No request has been sent."""
