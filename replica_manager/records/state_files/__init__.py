"""State files, which hold the exported state of a cell and from which a new cell can be bootstrapped.

In:     the parts of an agreed snapshot; a file that may be truncated or tampered with.
Out:    the file; its verified parts.
Owns:   the format (docs/reference/state-files.md).
Never:  interprets a part; holds more than one part in memory; leaves an incomplete file under the requested name.
"""
