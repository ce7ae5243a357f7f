"""Errors of deployments."""

from replica_manager.protocol.control_errors import ControlError


class DeployError(ControlError):
    """Raised when a deployment is refused, or a step of it fails. Running the same command again resumes it."""
