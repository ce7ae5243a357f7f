"""Dangerous interleavings, each as a scenario that fails when its rule is taken out.

`docs/protocol.md` names the test of each rule.
"""
