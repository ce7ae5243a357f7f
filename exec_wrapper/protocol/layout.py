"""The byte layout of frames: kind codes and fixed-size fields.

A frame is `length: u32 | kind: u8 | body`, big-endian; `length` counts `kind` and `body`. Each `…_LAYOUT` covers a
frame from `length` up to its first variable-size field, so that encoding or decoding needs one `struct` call. The two
directions use different kind codes, so a frame that is echoed back to its sender is detected.

Source: docs/reference/wrapper-protocol.md.
"""

import struct

from exec_wrapper.protocol.wire import TEXT_BYTES_MAX

MAGIC = b"\xf5SPARE\r\n"
"""Starts the body of `Hello`, so that a wrapper can find the frame in a stream whose start it missed."""

KIND_HELLO = 0x01
KIND_PING = 0x02
KIND_EXECUTE = 0x03
KIND_APPLY_UPDATES = 0x04
KIND_TAKE_STATE = 0x05
KIND_NEXT_PART = 0x06
KIND_CANCEL_STATE = 0x07
KIND_SET_STATE = 0x08
KIND_SET_PART = 0x09
KIND_SYNC = 0x0A
KIND_OMIT_UPDATES = 0x0B
KIND_SYNC_BEFORE = 0x0C
KIND_REWIND = 0x0D
KIND_READ = 0x0E
KIND_WRAPPER_HELLO = 0x41
KIND_PONG = 0x42
KIND_EXECUTED = 0x43
KIND_APPLIED = 0x44
KIND_SYNCED = 0x45
KIND_STATE_PART = 0x46
KIND_STATE_SET = 0x47
KIND_FAILED = 0x48
KIND_REWOUND = 0x49
KIND_READABLE = 0x4A
KIND_READ_DONE = 0x4B
KIND_NOTICE = 0x4C

HEADER_LAYOUT = struct.Struct(">IB")
HELLO_LAYOUT = struct.Struct(">IB8s16s16sHII")
EXECUTE_LAYOUT = struct.Struct(">IBQQQ32s")
APPLY_UPDATES_LAYOUT = struct.Struct(">IBQQI")
UPDATE_LAYOUT = struct.Struct(">QI")
TAKE_STATE_LAYOUT = struct.Struct(">IBQQI")
NUMBER_LAYOUT = struct.Struct(">IBQ")
COUNT_LAYOUT = struct.Struct(">IBI")
SET_STATE_LAYOUT = struct.Struct(">IBQI")
SET_PART_LAYOUT = struct.Struct(">IBIB")
WRAPPER_HELLO_LAYOUT = struct.Struct(">IB16sHQIB")
EXECUTED_LAYOUT = struct.Struct(">IBQI")
STATE_PART_LAYOUT = struct.Struct(">IBQIB")
READABLE_LAYOUT = struct.Struct(">IBH")
READ_DONE_LAYOUT = struct.Struct(">IBQB")
TEXT_LENGTH_LAYOUT = struct.Struct(">H")

HEADER_BYTES = HEADER_LAYOUT.size
LENGTH_BYTES = 4
HELLO_PREFIX = HEADER_LAYOUT.pack(HELLO_LAYOUT.size - LENGTH_BYTES, KIND_HELLO) + MAGIC
"""The first bytes of every `Hello` frame."""
HELLO_BYTES = HELLO_LAYOUT.size
WRAPPER_HELLO_BYTES_MAX = WRAPPER_HELLO_LAYOUT.size + 3 * (TEXT_LENGTH_LAYOUT.size + TEXT_BYTES_MAX)
"""Size of the longest `WrapperHello` frame."""
EXECUTED_OVERHEAD_BYTES = EXECUTED_LAYOUT.size - LENGTH_BYTES
"""Bytes that an `Executed` frame adds to its reply and update, excluding the `length` field."""
