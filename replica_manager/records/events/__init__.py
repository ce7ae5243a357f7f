"""The event log of a server or supervisor, and the alarms that its events raise.

In:     named events with their data.
Out:    a rotated JSON Lines file; recent events in memory; calls of the operator's alarm command.
Owns:   the event format, the rate limit per event kind, and the list of alarms.
Never:  raises an error because the disk is full, or blocks the event loop on the alarm command.
"""
