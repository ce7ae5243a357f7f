"""The generic HTTP adapter: runs an unmodified service from its description.

In:     ordered HTTP requests with their agreed time and seed; updates and snapshots from other replicas.
Out:    replies, updates and snapshots in canonical form.
Owns:   the service's processes, and the decisions when a request has ended and whether it is undone.
Never:  imports host code.

Requests. A request ends when the single worker answers a probe and the work that it started has ended (`late_work`),
since services write after replying; the client waits for that work too. A failed request is undone and gets a fixed
reply, because any client could crash a worker on every replica. The service's database connections are closed first,
since a statement outlives its client. Workers must not be recycled, since a vanished worker counts as a crash. A change
between requests is undone, because no vote covers it (`upkeep`, `strays`).

Reads. Requests with a prefix from the description are first tried with writes prevented; see `lanes`.

Mail and calls. They end at sockets of the adapter, and become records in the store `outside`. A request that needs an
answer is killed at its call, undone, and executed again when the gateway has ordered the answer; see `outside`.

Jobs. Management commands and periodic jobs are ordered requests that only a manager can submit. No schedule is
stored, so a run can be missed or repeated when a server fails.
"""
