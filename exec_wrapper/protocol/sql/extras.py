"""What the proxy and the domains exchange about notifications, sessions, plans and sizes. No I/O.

A reply has the fact `extras` if its output has NotificationResponses, without a process id and in UTF-8, or any of the
messages below. The proxy removes them all. See docs/internals/rules/postgresql.md, T12 to T14.
"""

import re
import zlib
from collections.abc import Mapping

LISTEN, UNLISTEN = b"+", b"-"
"""The body of these messages is the name of a channel. An empty name stands for all channels."""
SIGNAL = b"!"
"""The body has three numbers as text: a process id, 1 to terminate or 0 to cancel, and the milliseconds to wait."""
PLAN = b"?"
"""Stands for the rows of EXPLAIN, and has the key with which `LOOK_UP` finds them."""

INPUTS = ACTIVITY, CHANNELS, SIZES, PROXY, CURSORS, STATEMENTS = b"A", b"C", b"S", b"P", b"U", b"R"
"""The kinds of data that a replica can ask the proxy for, by using one as the status of a reply.

The step then had no effect, and the proxy repeats it with that data in its `CONTEXT` message.

A replica asks for the last three only if the context has the key `revision`."""
LOOK_UP = b"?"
"""The action of an unvoted read. Its tail is `SIZES` or the key of a plan."""
FOUND = b"HTTP/1.1 200 Unvoted\r\n"

UNVOTED_EXPLAIN = re.compile(rb"explain (?!\( (?![^)]*analy[sz]e)[^)]*costs (off|false|0) )")
"""Matches the `shape` of a statement. The rows of any other EXPLAIN are voted on."""


def found(data: bytes) -> bytes:
    """Return the reply to `LOOK_UP`. It is no `Reply`, because the proxy must not act on an unvoted status or fact."""
    return b"%sContent-Length: %d\r\n\r\n%s" % (FOUND, len(data), data)


def with_inputs(context: bytes, inputs: Mapping[bytes, bytes]) -> bytes:
    """Add a line for each input to a context. Compress the result, so that it still fits into an unordered read."""
    return zlib.compress(b"\n".join([b'%s,"inputs":"%s"}' % (context[:-1], b"".join(inputs)), *inputs.values()]))


def context_text(context: bytes) -> bytes:
    """Return the lines of a context. One from `with_inputs` begins with `x`, the first byte of zlib's header."""
    return zlib.decompress(context) if context.startswith(b"x") else context
