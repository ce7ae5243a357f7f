"""Thin wrappers around the operating system: clocks, durable files, signals, processes and the event loop.

Also holds the errors that a server reports to its operator (`errors`).

Never: imports another package of `replica_manager`. The pure `core` does not import this package.
"""
