"""Explains to an operator why a TCP port cannot be opened."""

import errno
import os

_HINTS = {
    errno.EADDRINUSE: "stop the process that listens there (`ss -ltnp` shows which), or choose another port",
    errno.EADDRNOTAVAIL: "choose an address of this machine; `ip address` lists them",
    errno.EACCES: "choose a port above 1023, or give the process the capability CAP_NET_BIND_SERVICE",
}


def port_failure(place: str, error: OSError) -> tuple[str, str]:
    """Return the message and the hint for `error`. `place` names the port, such as `public_address 192.0.2.1:80`."""
    # Python adds the address to the text of the error. The errors of name resolution have negative numbers.
    reason = os.strerror(error.errno) if error.errno and error.errno > 0 else error.strerror or str(error)
    hint = _HINTS.get(error.errno or 0, "check that the address belongs to this machine and that the port is free")
    return f"{place} cannot be opened: {reason}", hint
