"""The state that all replica managers share, as a pure function of the agreed log.

In:     entries (`entries`) in the agreed order, through `transitions.apply.apply`.
Out:    effects (`effects`), which tell the rest of the core what an entry has changed.
Owns:   members, `f'` and `T`, domain roles, timestamps, the replicated half of the client table, rounds, snapshot
        positions, quarantined requests, recoveries, roll-outs, restarts, server progress and the protocol version.
Never:  reads what only one server knows (votes, stability, clocks, counts of updates), or does I/O.
Source: SPARE §4.2.4, §4.4.

`state.CellState` holds the data and `transitions` changes it. A *position* is the sequence number of an entry. Reason
strings are part of the state and must keep their bytes; see `protocol.reasons`.
"""
