"""Determines whether a server can answer clients, and how many more faults its cell tolerates right now. Pure.

In: facts from the core and the agreement node; which members each member hears; reports about agreement logs.
Out: one `Health` for `/healthz`, `/metrics`, `spare status` and the alarms; the cause and remedy of an outage.
Never: changes what the cell does.
"""
