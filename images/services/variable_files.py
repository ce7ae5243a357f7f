"""Recognizes an application's files of variables, such as `.env`. Any of their values may be a password."""

import re
from pathlib import PurePath
from typing import Final

_NAME: Final = re.compile(r"\.env([._-].*)?|.*\.env|\.envrc|\.flaskenv")
_TEMPLATE: Final = re.compile(r"(?i)\b(example|sample|template|dist)\b|\.(js|ts|php|py|rb|enc|vault)$")
_LIBRARIES: Final = frozenset({"node_modules", "vendor", "site-packages"})


def is_variable_file(path: PurePath) -> bool:
    """Return whether a relative path names such a file. Templates, programs and the files of libraries do not."""
    return bool(_NAME.fullmatch(path.name)) and not _TEMPLATE.search(path.name) and _LIBRARIES.isdisjoint(path.parts)
