"""What a request costs, in things that can be counted, against what it cost when that was last recorded.

In:     the production cores in the simulator, at fixed seeds and without faults; one cell of child processes.
Out:    figures per request by name; a sentence for each that differs from `recorded.json`: what, from, to, by how much.
Owns:   `recorded.json`, made by `python -m tests.regression --record`.
Never:  measures time: on shared machines that hides what grew, and cries wolf where nothing did.

A figure that fell is a difference too: the record would otherwise leave room for it to grow back unseen.

The tolerance is 3%, or 10% for memory and for a real cell's syncs and log bytes.
"""
