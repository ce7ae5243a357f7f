"""The execution wrapper: the process inside a domain that connects the service to the replica manager.

In:     frames from the replica manager (`Execute`, `ApplyUpdates`, `TakeState`, …), over one link.
Out:    the response frames (`Executed`, `Applied`, `StatePart`, …).
Owns:   what host and guest exchange (`protocol`), the session with its read lanes, the links, the `ServiceAdapter`
        interface with its contract checks, the adapters for unmodified services (`adapters`) with their `stores`, and
        the example services (`examples`).
Never:  interprets a payload outside an adapter, or needs more than Python 3.11 and its standard library. The database
        stores are the exception: they import the image's database drivers.
Source: SPARE §4.3.1, §4.8; docs/internals/formats/wrapper-protocol.md.
"""
