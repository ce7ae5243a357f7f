"""Checks of the manual: its size, its links, and its agreement with the code."""
