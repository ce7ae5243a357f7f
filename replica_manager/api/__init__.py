"""The dashboard: a REST API and a web page, served by a process of its own outside the trusted base.

In:     requests from browsers and scripts that have a login token; what the operator's library reports about a cell.
Out:    JSON documents, their OpenAPI description, and the files in `static/`; recoveries and drills that admins start.
Owns:   the login tokens, and a bounded history of measurements, events and disputes in memory.
Never:  runs inside a member; has more rights than its operator certificate; treats bytes from a cell as markup.
"""
