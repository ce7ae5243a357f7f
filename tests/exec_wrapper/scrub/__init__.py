"""Tests of a domain's check of its own disk."""
