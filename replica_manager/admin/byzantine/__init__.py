"""The operator's library for the modes `pbft` and `rebft`, in which any `f` servers may lie to the operator too.

In:     the servers' answers on their control sockets and management ports; the operator's signing key.
Out:    what `f + 1` servers confirm; signed commands.
Never:  acts on one server's word, except on what that server says against itself.
"""
