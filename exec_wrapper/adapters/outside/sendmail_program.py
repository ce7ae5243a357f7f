#!/usr/bin/python3 -IS
"""The program that an image has as /usr/sbin/sendmail. It passes its arguments and its input to the adapter (`mail`).

It sends the length of the arguments on one line, the arguments with a NUL after each, and its standard input. What the
adapter returns is the standard output, up to a NUL. The exit status and a message follow.

A request waits for this program, so it imports little, and nothing of SPARE.
"""

import os
import select
import socket
import sys

SOCKET_NAME = "spare-sendmail.sock"
"""In the run directory. The shim knows this name too."""
_PIECE_BYTES = 65536


def main() -> int:
    """Return the exit status."""
    directory = os.path.dirname(os.environ.get("SPARE_SHIM_PAGE") or "/run/spare/")
    arguments = b"".join(os.fsencode(argument) + b"\0" for argument in sys.argv[1:])
    try:
        with socket.socket(socket.AF_UNIX) as adapter:
            adapter.connect(os.path.join(directory, SOCKET_NAME))
            adapter.sendall(b"%d\n%s" % (len(arguments), arguments))
            ending = _relay(adapter)
    except OSError:
        ending = b""
    if not ending:
        ending = bytes([os.EX_UNAVAILABLE]) + b"the mail was not sent: only a request in a cell can send mail"
    if ending[1:]:
        os.write(2, b"sendmail: %s\n" % ending[1:])
    return ending[0]


def _relay(adapter: socket.socket) -> bytes:
    """Copy in both directions, and return what follows the adapter's NUL."""
    sources = [0, adapter.fileno()]
    while True:
        if adapter.fileno() in select.select(sources, [], [])[0]:
            piece = adapter.recv(_PIECE_BYTES)
            output, is_last, ending = piece.partition(b"\0")
            if output:
                os.write(1, output)
            if is_last or not piece:
                return ending + b"".join(iter(lambda: adapter.recv(_PIECE_BYTES), b""))
        elif piece := os.read(0, _PIECE_BYTES):
            adapter.sendall(piece)
        else:
            adapter.shutdown(socket.SHUT_WR)
            sources.remove(0)


if __name__ == "__main__":
    sys.exit(main())
