"""Daemons: lasting processes beside the server, such as queue workers, schedulers and cron.

A daemon is *kept*: it is frozen, except in a *run*, an ordered request of the gateway. There it runs under a supervisor
until its clock has reached the agreed time, and the replicas vote on what it has changed. It sees nothing that it could
not see on an ordinary server that is sometimes restarted.

`rules` decides from replicated records whether a replica starts, continues or has lost a daemon, and does no I/O.
`kept` is one daemon's processes, `runs` connects both to the adapter, and `parking` finds the daemons that a container
starts by itself. The rules Z1 to Z10 are in docs/internals/rules/daemons.md.
"""
