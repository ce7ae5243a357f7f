"""Where the modules and names of release 0.1.0 are now. `agreement.import_aliases` explains both tables."""

MODULES = {
    ".null_cell": ".harness.cell",
}

NAMES: dict[str, str] = {}
