"""A cell that serves PostgreSQL clients."""
