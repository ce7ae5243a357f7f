"""The execution wrapper: the program in a domain between the replica manager and the service.

In:     feed frames (`Execute`, `ApplyUpdates`, `TakeState`, …) from the replica manager over one link.
Out:    `Executed`, `Applied`, `StatePart`, … frames.
Owns:   the wire layout of the internal channel, the session of one connection, the links.
Never:  imports anything but the standard library; needs a Python newer than 3.9; interprets a payload.
Source: SPARE §4.3.1, §4.8; design "Wrapper protocol".
"""

import sys

from exec_wrapper.protocol import encoding, framing, layout, wire

# Release 0.1.0 had these modules at the top of the package. A guest has no other package, so no import hook either.
for _module in (encoding, framing, layout, wire):
    sys.modules[_module.__name__.replace(".protocol.", ".")] = _module
