"""The execution wrapper: the process inside a domain that connects the service to the replica manager.

In:     frames from the replica manager (`Execute`, `ApplyUpdates`, `TakeState`, …), over one link.
Out:    the response frames (`Executed`, `Applied`, `StatePart`, …).
Owns:   the wire format (`protocol`), the session with its read lanes, the links, the `ServiceAdapter` interface with
        its contract checks, the generic HTTP adapter (`adapters`) and the example services (`examples`).
Never:  interprets a payload outside an adapter, or needs more than Python 3.9 and its standard library. The database
        stores in `adapters` are the exception: they import the image's database drivers.
Source: SPARE §4.3.1, §4.8; docs/reference/wrapper-protocol.md.
"""

import sys

from exec_wrapper import protocol
from exec_wrapper.protocol import framing, wire

# Release 0.1.0 had these modules at the top level of the package, and both releases had `framing` in three parts. Keep
# those import paths working. The import hook that the other packages use is not installed in guests.
for _name, _module in (("encoding", framing), ("framing", framing), ("layout", framing), ("wire", wire)):
    sys.modules["exec_wrapper." + _name] = sys.modules["exec_wrapper.protocol." + _name] = globals()[_name] = _module
    setattr(protocol, _name, _module)
