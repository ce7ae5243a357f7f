"""TODO."""

from replica_manager.config.schema import *  # noqa: F403  (in release 0.1.0 this was the module of the schema)
