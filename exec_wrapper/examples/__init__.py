"""Example adapters. docs/serve/adapter.md explains how to write one.

In:     requests, updates and snapshot parts, through the `ServiceAdapter` interface.
Out:    outcomes and snapshot parts.
Owns:   the key-value store that tests and microbenchmarks run in their domains.
Never:  uses a link directly, or depends on a third-party package.
"""
