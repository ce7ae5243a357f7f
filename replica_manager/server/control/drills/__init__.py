"""Drills: a server makes one of its domains lie, hang or crash, and measures how the cell copes.

In:     the control methods `drill_check`, `drill` and `drill_begin`.
Out:    one real fault; the `drills` entry of the status; a mark on the events that the fault causes.
Owns:   this server's reservation for a drill.
Never:  tells the core about a fault, or is imported without `[drills] enabled`.
"""
