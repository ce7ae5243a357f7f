"""Evaluates the environment markers of a requirements file for a guest. pip would do it for the host's Python."""

import re

lazy from packaging.markers import Marker

_PYTHON = {"bookworm": "3.11.2", "trixie": "3.13.5"}
_MARKED = re.compile(
    rb"(?m)^(?P<requirement>[^#;\n]+);(?P<marker>(?:(?!--hash)[^#\\\n]|\\\r?\n)+)(?P<rest>(?:\\\r?\n|.)*)"
)


def for_guest(requirements: bytes, release: str) -> bytes:
    """Return the requirements that apply in a guest of a Debian release, without their markers."""
    full = _PYTHON[release]
    guest = {"python_version": full.rpartition(".")[0], "python_full_version": full, "implementation_version": full}

    def resolve(line: re.Match[bytes]) -> bytes:
        try:
            applies = Marker(re.sub(rb"\\\r?\n", b" ", line["marker"]).decode().strip()).evaluate(guest)
        except ValueError:
            return line[0]  # pip names the mistake
        return line["requirement"] + b" " + line["rest"] if applies else b""

    return _MARKED.sub(resolve, requirements)
