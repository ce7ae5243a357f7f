"""Names for the bytes of PostgreSQL's protocol. The same byte means different things in the two directions.

The values are plain bytes rather than members of an enum, because they are compared for every row. `requests` has the
kinds of message that only a transcript contains.

Source: the PostgreSQL manual, "Message Formats" and "Error and Notice Message Fields".
"""


class ToServer:
    """The kinds of message that a client sends."""

    BIND = b"B"
    CLOSE = b"C"
    COPY_DATA = b"d"
    COPY_DONE = b"c"
    COPY_FAIL = b"f"
    DESCRIBE = b"D"
    EXECUTE = b"E"
    FLUSH = b"H"
    FUNCTION_CALL = b"F"
    PARSE = b"P"
    QUERY = b"Q"
    SASL_RESPONSE = b"p"
    SYNC = b"S"
    TERMINATE = b"X"


class ToClient:
    """The kinds of message that a server sends."""

    AUTHENTICATION = b"R"
    BACKEND_KEY_DATA = b"K"
    BIND_COMPLETE = b"2"
    CLOSE_COMPLETE = b"3"
    COMMAND_COMPLETE = b"C"
    COPY_DATA = b"d"
    COPY_DONE = b"c"
    COPY_IN_RESPONSE = b"G"
    DATA_ROW = b"D"
    EMPTY_QUERY = b"I"
    ERROR = b"E"
    NEGOTIATE_VERSION = b"v"
    NO_DATA = b"n"
    NOTICE = b"N"
    NOTIFICATION = b"A"
    PARAMETER_DESCRIPTION = b"t"
    PARAMETER_STATUS = b"S"
    PARSE_COMPLETE = b"1"
    PORTAL_SUSPENDED = b"s"
    READY_FOR_QUERY = b"Z"
    ROW_DESCRIPTION = b"T"
    CUSTOM_SETTING = b"="
    """Not PostgreSQL's: the shim tells the adapter the name of a custom setting."""
    SIGNATURE = b"#"
    """Likewise, after PREPARE: a hash of the result type, a slash, one of the inputs, a blank, and the name."""


class Target:
    """The first byte of a Describe or a Close."""

    PORTAL = b"P"
    STATEMENT = b"S"


class Field:
    """The fields of an error or a notice."""

    CODE = b"C"
    FILE = b"F"
    LINE = b"L"
    MESSAGE = b"M"
    ROUTINE = b"R"
    SEVERITY = b"V"
    """The form that is never translated."""
    WHERE = b"W"


class Encryption:
    """The answer to an SSLRequest or a GSSENCRequest, which is one byte without a frame."""

    ACCEPTED = b"S"
    REFUSED = b"N"
