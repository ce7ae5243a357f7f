"""The back ends without processes, in which SPARE's own code decides.

One seed in twenty uses `staged`, which runs the real commands on the real files of a single cell. The others use
`world`, a model of two cells without I/O, in which these parts are SPARE's: `state.standby.decisions`, `judgement` and
`seen_primary`, `state.starting`, `standby_pair.Records`, `standby_health` and `recovery.turn`. The servers, the
follower's loop, and the order of the effects of a start are a model, in which all servers of a cell have the same
files. Only runs on real cells check those.
"""
