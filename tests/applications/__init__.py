"""Compares a wrapped application in a cell with the same application alone: `python -m tests.applications`.

A seed draws a *program*: some features of `program_site.py`, and requests for them. Several programs share a cell at a
time, which meets a lie, a recovery or a stop meanwhile. Each program's requests are then repeated on its *twin*, an
ordinary gunicorn on the ordinary clock, which is restarted wherever the replies show that the cell's server was.

The rule: up to a program's first refusal, the twin gives the same replies. The last ones show all its data.
"""
