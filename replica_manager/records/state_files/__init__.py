"""State files, which hold the exported state of a cell and from which a new cell can be bootstrapped.

In:     the parts of an agreed snapshot; a file that may be truncated or tampered with.
Out:    the file; its verified parts.
Owns:   the format (docs/internals/formats/state-files.md).
Never:  interprets a part; holds more than one part in memory; leaves an incomplete file under the requested name.

An export is voted on like a repair's snapshot. The file is unsigned, since the next cell would have to know the key, so
compare its content digest with `--digest`. An import precedes sequence number 1, so agreement knows nothing of it, and
only a new cell can import. The imported state is only on the domains' disks, so a service that stores nothing there
loses it when the whole cell restarts. Each domain returns the state for comparison before it serves. A cell whose clock
would start before the file's last request is refused.
"""
