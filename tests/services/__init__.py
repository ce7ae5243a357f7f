"""Wrapped services, seen from the host."""
