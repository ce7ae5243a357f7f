"""Routes each input of the replica manager to the components that it concerns, in the order that they need.

In:     agreed entries (`entries`), reports about local domains (`domains`), messages of other servers (`peers`) and
        operator commands (`commands`).
Out:    calls to the components, and items in `Components.output`.
Never:  keeps state of its own or reads a clock. Time is an argument.
"""
