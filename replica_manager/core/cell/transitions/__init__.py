"""The transition function of the cell state. `apply.apply` is the entry point; the other modules handle one topic each.

In:     the cell state and the next entry of the agreed log.
Out:    the effects of that entry. The state is changed in place.
Never:  depends on anything else, or behaves differently in two releases at the same protocol version.

Entries can be duplicated, or be outdated by the time they are delivered. Each transition therefore checks its
preconditions against the current state, and ignores or refuses the entry if they no longer hold.

An assertion that fails here stops every server, and again at each replay of the log. A transition therefore asserts
only what its own code guarantees, whatever the entry and the earlier state. The simulator checks the invariants of the
whole state (`tests/simulation/cell/invariants.py`).
"""
