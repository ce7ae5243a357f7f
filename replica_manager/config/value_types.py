"""The types of single configuration values, with their bounds."""

from typing import Annotated

from msgspec import Meta

from replica_manager.protocol.version import NEWEST_VERSION, OLDEST_VERSION

CELL_NAME_PATTERN = r"^[a-z]([a-z0-9-]{0,22}[a-z0-9])?$"
CellName = Annotated[
    str,
    Meta(
        pattern=CELL_NAME_PATTERN,
        description="at most 24 characters (a-z, 0-9, inner hyphens) that starts with a letter",
    ),
]
"""Restricted because it is used in paths, certificates and names of network namespaces."""
ExtraActive = Annotated[int, Meta(ge=0, le=16)]
Faults = Annotated[int, Meta(ge=1, le=16)]
"""Limited because every server keeps a connection to every other one."""
ServerCount = Annotated[int, Meta(ge=0, le=16)]
Weight = Annotated[int, Meta(ge=0, le=1000)]
CheckpointSlots = Annotated[int, Meta(ge=2, le=250)]
MemberId = Annotated[int, Meta(ge=0, le=255)]
Milliseconds = Annotated[int, Meta(ge=1, le=86_400_000)]
"""At most one day. A larger value is probably in the wrong unit."""
CrashMilliseconds = Annotated[int, Meta(ge=2000, le=86_400_000)]
"""At least 2 s. A shorter silence may be a scheduling or garbage collection pause rather than a crash."""
ApprovalPublicKey = Annotated[str, Meta(pattern="^([0-9a-f]{64})?$", description="64 hexadecimal digits")]
Bytes = Annotated[int, Meta(ge=1024, le=1 << 40)]
FrameBytes = Annotated[int, Meta(ge=1024, le=(1 << 32) - 1)]
"""A frame's length is encoded as an unsigned 32-bit integer."""
HeadBytes = Annotated[int, Meta(ge=1024, le=64 * 1024)]
"""The generic adapter accepts request heads of at most 64 KiB."""
Count = Annotated[int, Meta(ge=1, le=1_000_000_000)]
Span = Annotated[int, Meta(ge=0, le=1_000_000_000)]
"""A count or duration for which 0 disables the feature."""
Share = Annotated[float, Meta(ge=0.01, le=1.0)]
"""At least 0.01. A domain with a smaller share never becomes ready."""
ClockStart = Annotated[int, Meta(ge=0, lt=1 << 62)]
DiskMib = Annotated[int, Meta(ge=0, le=1 << 20)]
ProtocolVersion = Annotated[int, Meta(ge=OLDEST_VERSION, le=NEWEST_VERSION)]
Lanes = Annotated[int, Meta(ge=0, le=64)]
RequestSeconds = Annotated[int, Meta(ge=0, le=3600)]
Vcpus = Annotated[int, Meta(ge=1, le=64)]
MemoryMib = Annotated[int, Meta(ge=0, le=1 << 20)]
ProbePath = Annotated[
    str, Meta(pattern=r"^(/[!-~]{0,999})?\Z", description="at most 1000 URL characters that is empty or starts with /")
]
