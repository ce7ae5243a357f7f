"""Spin models of the protocol rules that are this project's own: `python -m tests.models [--quick] [NAME...]`.

In:     `NAME.pml`, whose first comment lists its checks.
Out:    whether each invariant holds within the bounds, and whether it breaks when a rule is removed.
Owns:   the models.
Never:  proves anything about the code, or beyond the bounds. The simulator tests the code.

docs/internals/contributing.md describes the first comment of a model.
"""
