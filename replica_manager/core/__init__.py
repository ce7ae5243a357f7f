"""The trusted decision logic of a replica manager. It is pure: the server and the simulator run the same code.

In:     client requests, entries of the agreed log, frames from local domains, messages from other servers, operator
        commands and the time, all as calls to `manager.ManagerCore`.
Out:    one `output.CoreOutput` with proposals, messages, frames, replies, hypervisor actions and events.
Never:  does I/O, reads a clock or the configuration, or draws random numbers.

A request passes through `admission` (accept or refuse), agreement (outside this package), `cell` (the replicated
state), `execution` (send it to the domains) and `voting` (compare their results). `faults`, `recovery`, `transfer` and
`membership` handle whatever goes wrong, and `health` judges the outcome. `components` builds these parts, and
`handlers` routes each input to them.

The two rules that matter most:

- A reply becomes stable in `voting/voter.py` (`Voter._make_stable`), once `T` domains have voted for the same reply and
  update. `voting/vote_count.py` has the counting rule, and `voting/settling_voter.py` the variant for best-effort
  determinism. Only a stable reply is sent to a client (`components.VoteHandler`).
- A disk may be deleted only if `DeletionRule.objection` in `recovery/deletion.py` has no objection: normally `T + f'`
  other domains must hold the state. `cell/copies.py` explains that number.
"""
