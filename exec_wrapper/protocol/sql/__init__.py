"""What the proxy and the domains of a cell that serves PostgreSQL exchange. `adapters.sql` explains the terms.

In:     the messages of clients and of the database server; SQL text.
Out:    the payloads of requests and replies; statements and their tokens.
Owns:   PostgreSQL's framing (`wire`), the payloads (`requests`, `signing`, `spool`), and the lexer (`statements`).
Never:  needs a database driver.
"""
