"""The load generators: one for the framed protocol and one for RUBiS.

In:     server addresses, a number of clients, and how they are paced.
Out:    a summary of the measured session, or the time and latency of every reply.
Owns:   `framed` and `rubis`, the generators; `pacing`, which decides when a request is sent; `process` and `thread`,
        which run a generator beside the benchmark; `results`, what the clients observed.
Never:  starts or stops a cell.
"""
