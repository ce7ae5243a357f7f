"""Where the modules and names of earlier releases are now. `agreement.import_aliases` explains both tables."""

MODULES = {
    ".acceptor": ".paxos.acceptor",
    ".birth": ".paxos.startup",
    ".changing": ".paxos.reconfiguration",
    ".configuration": ".paxos.configuration",
    ".context": ".paxos.context",
    ".electing": ".paxos.election",
    ".leading": ".paxos.leader",
    ".learning": ".paxos.learner",
    ".log": ".paxos.log",
    ".messages": ".paxos.messages",
    ".node": ".paxos.node",
    ".origin": ".paxos.origin",
    ".paxos.departure": ".paxos.records",
    ".paxos.tally": ".paxos.quorum",
    ".pbft.roles": ".pbft.voting",
    ".pbft.supplying": ".pbft.catching_up",
    ".proposer": ".paxos.proposer",
    ".quorum": ".paxos.quorum",
    ".records": ".paxos.records",
    ".releasing": ".paxos.witness_release",
    ".routing": ".paxos.routing",
    ".serving": ".paxos.catch_up",
    ".settings": ".paxos.settings",
    ".starting": ".paxos.cold_start",
    ".tally": ".paxos.quorum",
    ".transferring": ".paxos.snapshot_transfer",
    ".voting": ".paxos.voting",
    ".witness": ".paxos.witness",
}

NAMES: dict[str, str] = {
    ".birth:begin_life": ".paxos.startup:begin_process_run",
    ".origin:PATIENCE_MS_MAX": ".paxos.origin:TIMEOUT_MS_MAX",
    ".transferring:Giving": ".paxos.snapshot_transfer:SnapshotSender",
    ".transferring:Taking": ".paxos.snapshot_transfer:SnapshotReceiver",
}
