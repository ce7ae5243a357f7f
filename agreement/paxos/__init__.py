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
    learner                  learner            quorum.Tally, log
    submitting entries       origin
    changing the members     reconfiguration    configuration, quorum
    helping lagging servers  catch_up           snapshot_transfer
    truncating witnesses     witness_release

`messages` is the wire format, `records` the storage format, and `settings` has the timeouts and limits. `startup`
checks the persistent state at a start, and `cold_start` restarts a cell without witnesses.

The roles of a server, and what changes them:

    from                 to          when
    (start)              LEARNER     the configuration does not list this incarnation
    (start)              STARTING    it restarts in a cell without witnesses
    (start), LEARNER     FOLLOWER    the configuration lists this incarnation
    STARTING             FOLLOWER    all other servers have confirmed that they are starting too
    FOLLOWER             CANDIDATE   the election timeout expires
    CANDIDATE            LEADER      a quorum has promised, and this server has all slots that they know as decided
    LEADER               CANDIDATE   a new configuration begins, or a member refuses it while a quorum still answers
    CANDIDATE, LEADER    FOLLOWER    it is refused, learns of a higher ballot or its decision, or its disk hangs
    any                  LEARNER     it is removed from the configuration

Terms: an acceptor *votes* when it accepts a proposal. A slot is *decided* (chosen) once a quorum has voted for its
batch in one ballot. A *position* is `(configuration number, slot)`. The *origin* of an entry is the server that
submitted it.
"""
