"""Makes the listing of a directory fail, even for root."""

import os


def fail_listings(monkeypatch, directory, code):
    scandir = os.scandir

    def failing(path):
        if not isinstance(path, int) and os.fsdecode(path).rstrip("/") == str(directory):
            raise OSError(code, os.strerror(code), os.fspath(path))
        return scandir(path)

    monkeypatch.setattr(os, "scandir", failing)
