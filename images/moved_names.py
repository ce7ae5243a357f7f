"""Where the modules and names of earlier releases are now. `agreement.import_aliases` explains both tables."""

MODULES = {
    ".cpio": ".initrd",
    ".disk": ".build",
    ".provenance": ".build",
}

NAMES: dict[str, str] = {}
