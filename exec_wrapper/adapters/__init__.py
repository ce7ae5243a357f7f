"""The generic HTTP adapter: runs an unmodified service from its description.

In:     ordered HTTP requests with their agreed time and seed; updates and snapshots from other replicas.
Out:    replies, updates and snapshots in canonical form.
Owns:   the service's processes, the shim that they preload, and the stores that hold their state.
Never:  imports host code. Unlike the rest of `exec_wrapper`, it may use the image's database drivers.
"""
