"""Dangerous interleavings, each as a scenario that fails when its rule is taken out.

`docs/contributing.md` has the table: entry, test, rule.
"""
