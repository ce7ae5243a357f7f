"""Fault handling: detects missing or differing votes, activates passive replicas, and returns roles to normal.

In: findings of the voter; rounds and role changes from the cell state; the host's load; the time.
Out: entries (`Stalled`, `Offer`, `Convicted`, `Suspected`, `Promote`, `Demote`, `SkipConsent`, `AutoResolve`); resent
     votes and stable notices; local domains that must be stopped.
Owns: the stall timeout, offers, the role planner, timeouts of local domains, and quarantined (held) requests.
Never: changes a role itself (only an agreed entry does), or destroys a domain that is merely suspected.

Source: SPARE §4.4.
"""
