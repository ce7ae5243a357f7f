"""Tests of the generic adapter."""
