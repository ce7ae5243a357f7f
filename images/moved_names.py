"""Where the modules and names of earlier releases are now. `agreement.import_aliases` explains both tables."""

MODULES = {
    ".cpio": ".initrd",
    ".disk": ".build",
    ".image_names": ".manifest",
    ".locking": ".layers",
    ".provenance": ".build",
    ".recipes.fault_injection.treacherous.order_file": ".recipes.fault_injection.treacherous.service_faults",
    ".services.templates": ".services.schema",
}

NAMES: dict[str, str] = {}
