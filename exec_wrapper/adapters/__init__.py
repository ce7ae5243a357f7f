"""The generic HTTP adapter: runs an unmodified service from its description.

In:     ordered HTTP requests with their agreed time and seed; updates and states of other replicas.
Out:    replies, updates and states in canonical form.
Owns:   the service's processes, the shim that they preload, and the stores that hold their state.
Never:  imports anything of the host.  Unlike the rest of `exec_wrapper`, it may use the image's database drivers.
"""
