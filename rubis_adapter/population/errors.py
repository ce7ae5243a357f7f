"""Errors in generating data sets. Database errors are raised as SQLAlchemy exceptions."""

from rubis_adapter.errors import RubisError


class PopulationError(RubisError):
    """The base class of errors in generating a data set."""


class UnknownDataSet(PopulationError):
    """Raised when the requested data set does not exist. A caller error."""


class UnknownDialect(PopulationError):
    """Raised when bulk files are requested for a database other than MariaDB or PostgreSQL. A caller error."""
