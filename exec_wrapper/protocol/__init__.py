"""What a host and its guests exchange. A host imports no other part of the wrapper, unless it runs an adapter.

In:     messages to encode; received bytes to decode.
Out:    frames and payloads; decoded messages, or an error.
Owns:   the messages of the link (`wire`, `identity`) and their bytes (`framing`); the payloads of described services
        (`http_messages`, `operator_requests`, `outside_messages`, `mail_text`, `sql`); what a host puts into an image
        and expects of it (`description`, `image_interface`).
Never:  trusts a length that it received, or uses a socket or a clock. Only `description` and `sql.spool` open files.
Source: docs/internals/formats/wrapper-protocol.md.
"""
