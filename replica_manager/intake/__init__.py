"""The client-facing listeners, which turn connections into requests. Shared by the server and the proxy.

In:     bytes from clients: HTTP/1.1 (`http_listener`), or the framed protocol with client ids (`framed_listener`).
Out:    `Submission`s to an `IntakePort`, and replies to clients.
Owns:   connections, TLS, message boundaries, forwarded headers, and the limits on slow clients and on memory.
Never:  interprets a body; changes a request after submitting it; sends any reply other than the cell's or its own
        error.
Source: SPARE §4.3.1; RFC 9112 for HTTP/1.1 framing; docs/operate/address.md.
"""
