"""Importing this module activates the compiled modules: `python -m pytest -p tests.compiled.active`."""

from replica_manager.system import compiled

if reason := compiled.activate():
    raise SystemExit(f"error: {reason}; run make compile")
