"""Dangerous interleavings, each as a scenario that fails when its rule is taken out.

`docs/internals/rules.md` names the test of each rule.
"""
