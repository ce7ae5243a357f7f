"""The power states of a domain, and the actions that change them. The Byzantine modes share them."""

import enum


class Power(enum.Enum):
    """Whether a domain is running or paused."""

    STARTING = "starting"
    RUNNING = "running"
    SUSPENDING = "suspending"
    SUSPENDED = "suspended"
    RESUMING = "resuming"
    GONE = "gone"


class PowerAction(enum.Enum):
    """An action that the server must request from the hypervisor."""

    SUSPEND = "suspend"
    RESUME = "resume"
    DESTROY = "destroy"
    SERVE = "serve"
    """Give the domain the full CPU share."""
    YIELD = "yield"
    """Give the domain a low CPU share, so that it does not slow down those that serve clients."""
