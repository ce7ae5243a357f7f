"""Reads the events of a cell's members. `records.events` writes them.

In:     the events in the members' memory and files.
Out:    one stream in the order of time (`reader`), and a `timeline` with one entry for each thing that happened.
Never:  changes anything in a cell.
"""
