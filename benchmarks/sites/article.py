"""What an emulated user writes and uploads, derived from a seed."""

import random
import string
import struct
import zlib
from dataclasses import dataclass
from typing import Final

from benchmarks.sites.client import Upload

UPLOAD_BYTES: Final = 5_000_000
PICTURE_SIZE: Final = (480, 270)
"""Large enough that the services make thumbnails, and small enough that an emulated machine does so quickly."""
_CHUNK_OVERHEAD_BYTES: Final = 12


@dataclass(frozen=True)
class Article:
    """One page in two revisions. Its words are unique, so a wrong search result or a stale page is detected."""

    title: str
    """One capitalized word, which is a valid page name in every service."""
    draft: str
    keyword: str
    """Occurs only in `text`."""
    text: str
    picture: Upload

    @classmethod
    def of(cls, seed: str, upload_bytes: int = UPLOAD_BYTES) -> "Article":
        """Return the article of `seed`, with a picture of `upload_bytes` bytes, or about 3 kB if that is more."""
        source = random.Random(seed)
        title, first, keyword = ("".join(source.choices(string.ascii_lowercase, k=12)) for _ in range(3))
        picture = Upload(f"{title}.png", "image/png", _png(source, upload_bytes))
        return cls(title.capitalize(), f"A draft about {first}.", keyword, f"Grüße, this is about {keyword}.", picture)


def _png(source: random.Random, size_bytes: int) -> bytes:
    """Return a color gradient, padded with a private chunk of random bytes. Source: RFC 2083."""
    width, height = PICTURE_SIZE
    blue = source.randrange(256)
    rows = b"".join(b"\0" + bytes((255 * y // height, 200 - 120 * y // height, blue)) * width for y in range(height))
    header = _chunk(b"IHDR", struct.pack(">IIBBBBB", width, height, 8, 2, 0, 0, 0))
    start, end = b"\x89PNG\r\n\x1a\n" + header + _chunk(b"IDAT", zlib.compress(rows)), _chunk(b"IEND", b"")
    padding_bytes = max(16, size_bytes - len(start) - len(end) - _CHUNK_OVERHEAD_BYTES)
    return start + _chunk(b"paDd", source.randbytes(padding_bytes)) + end


def _chunk(kind: bytes, data: bytes) -> bytes:
    return struct.pack(">I", len(data)) + kind + data + struct.pack(">I", zlib.crc32(kind + data))
