"""The wire protocol between a replica manager and a wrapper. Both sides use this package.

In:     messages to encode; received bytes to decode.
Out:    frames; decoded messages, or `WireError`.
Owns:   the message types (`wire`), and their byte format with its encoder and decoder (`framing`).
Never:  does I/O, or trusts a length that it received.
Source: docs/reference/wrapper-protocol.md.
"""
