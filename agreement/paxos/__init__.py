"""Crash-tolerant Multi-Paxos with Cheap Paxos witnesses, as a library without I/O.

In:     entries to order (opaque bytes), messages from other members, timer ticks, notices that writes are durable.
Out:    `agreement.output.Output`: writes, messages, deliveries (a gap-free sequence of entries) and events.
Owns:   ballots, promises, votes, configurations, leader election, at-most-once delivery, the log.
Never:  uses a socket, file, clock, thread, logger or module-level randomness; interprets a payload.
Source: Lamport, "Paxos Made Simple" (2001); Lamport and Massa, "Cheap Paxos" (2004); SPARE §4.2.4.

The entry points are `node.Node` for a server and `witness.Witness` for a witness. Inside a server, `routing` passes
each input to one of the components below, which share a `context`.

    job                      component          its data
    acceptor (1b, 2b)        voting             acceptor
    candidate (1a)           election           proposer.Campaign
    leader (2a)              leader             proposer.Proposer
    learner                  learner            tally, log
    submitting entries       origin
    changing the members     reconfiguration    configuration, quorum
    helping lagging servers  catch_up           snapshot_transfer
    truncating witnesses     witness_release

`messages` is the wire format, `records` the storage format, and `settings` has the timeouts and limits. `startup`
checks the persistent state at a start, and `progress` detects storage that was restored from an older copy.
`cold_start` restarts a cell without witnesses. `departure` revives a server that has left, when all others are lost.

Terms: an acceptor *votes* when it accepts a proposal. A slot is *decided* (chosen) once a quorum has voted for its
batch in one ballot. A *position* is `(configuration number, slot)`. The *origin* of an entry is the server that
submitted it.
"""
