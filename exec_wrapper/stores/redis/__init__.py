"""Redis or Valkey as a store. docs/serve/databases.md#redis describes what the service sees.

    service ── TCP ──> relay ──> server        `relay` has the sockets, `session` the commands, `recorder` the changes
    store ── control ──┘           ^
      └────────────────────────────┘           while the relay stands aside

The relay is a process of its own, and counts as a database. So it also serves setup steps, the adapter waits while it
works, and its exit is handled like that of a server.

An update is a list of commands: those that the server has written to its append-only file. There, expiry times are
absolute, scripts are replaced by their effects, and the removal of an expired key is a `DEL`. A snapshot and undo data
are lists of commands too. Each command is a *record*: its database and its arguments, as fields.
Subscriptions and messages have records of their own; see `channels`.

Replicas must also agree on the keys that have expired but still exist. The server therefore never removes one by
itself, and a read only hides it. Its clock is a file, which the shim reads. The relay sets it to the request's time for
each command of the service, and otherwise to `EARLIEST_US`, at which no key has expired.
"""

from exec_wrapper.stores.redis.store import RedisStore, make_store

__all__ = ["RedisStore", "make_store"]
