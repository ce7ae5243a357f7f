"""A linearizability checker: could a single server that executes one request at a time have produced these replies?

In:     a history: each request and reply with its time, recorded against a live cell or by the simulator.
Out:    `Linearizable`, `NotLinearizable` with evidence, or `Unknown`. Callers must treat `Unknown` as a failure.
Owns:   the checker, the model of the key-value service, the history file format, and a load that records histories.
Never:  uses anything but the clients' view of the cell. In particular, the checker does not know the agreed order.
Source: Wing and Gong, "Testing and Verifying Concurrent Objects" (1993); Lowe, "Testing for Linearizability" (2017);
        Horn and Kroening, "Faster Linearizability Checking via P-Compositionality" (2015).

The package is not in `tests/` because `spare chaos` uses it too, and benchmarks must not import tests.
"""
