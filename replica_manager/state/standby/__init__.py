"""Keeps a standby cell up to date, and switches to it.

In: the updates that the primary's servers keep for the standby.
Out: ranges of updates for a `Target`, and reports to the primary's servers.
Owns: the follower, the `decisions` of `spare standby`, and the `procedures` that carry them out.
Never: applies an update behind a gap, of another history, or on the word of servers that may lie.
"""
