"""How a server joins, leaves and restarts, and how it removes other servers. Pure.

In: peers' status messages; membership and restart effects from the cell state; link changes; the time.
Out: status messages; entries (`RestartBegun`, `Restarted`, `RebootWanted`, `Paused`, `VersionRaised`, `Stopped`);
     requests to join, leave, rejoin or restart; servers to fence or evict; domains to boot from their disks.
Owns: this server's member state, its part in a cell restart, the timing of fencing, and protocol upgrades.
Never: changes the membership itself; only the agreement stage's `ServerLeft` and `ServerJoined` do.
"""
