"""The adapters that run an unmodified service from its description.

In:     a compiled description; ordered requests; updates and snapshots from other replicas.
Out:    replies, updates and snapshots in canonical form.
Owns:   the service's processes, and everything that makes them deterministic. Their state is in `exec_wrapper.stores`.
Never:  imports host code.

`factory` starts one of two adapters: `http` for a web service, or `sql`, which extends it, for PostgreSQL. `state`
creates their stores. `shim` gives the processes the agreed time and random stream, `outside` takes their mail and
calls, and `workers` runs their queued jobs. `container` runs the application in a container image's tree.
Host tools run `offline` and `describe` in an image, outside any cell.
"""
