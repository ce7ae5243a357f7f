"""Simulates a primary and its standby. Each has faults and liars of its own, from the enclosing package.

| Module | Content |
| --- | --- |
| `cells` | the shells of both cells, the standby's expected order, and the rules about its servers |
| `proxy` | the shell around a `PairedCore`, and the rules about what it releases |
| `follower` | the servers' archives, and a follower that restarts and makes mistakes |
| `faults` | lies about positions and roles |
| `run` | what a seed draws, the operator, and the rules about a whole run |
| `canaries` | removed rules that the seeds must find |

Servers and proxies are the real cores, and so are the follower's vote and its commands. The archives' files, the
follower's threads and the steps of `spare standby` are replaced; `tests/failover` runs those. `tests/restores`
simulates the commands, and files that are put back (Y10, Y11).
"""
