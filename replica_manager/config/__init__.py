"""The configuration of a cell: schema, loader, validation rules, and the paths and addresses that follow from it.

In:    one TOML file that describes the whole cell.
Out:   a complete `schema.Config`, or findings with line numbers and hints.
Owns:  configuration keys and their defaults, the layout of `state_dir` and `runtime_dir`, and the marker files there.
Never: starts a process, opens a socket or contacts a running cell.
"""
