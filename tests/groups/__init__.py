"""Checks that grouped writes do what the same requests do one by one."""
