"""Patterns for the names that a member creates. A disk that is mounted as its directory may have other files too."""

ASIDE = r"(\.[a-z-]+-\d{8}T\d+)*"
DISK = rf"s\d+\.g\d+(\.qcow2)?(\.new)?{ASIDE}"
CLEAN_DISK = r"s\d+\.clean-\d-\d+(\.qcow2)?(\.new)?"
_FILES = (
    r"agreement\.db.*|log|former-log|archive|clean-disks|applier|mode|agreed-settings|clean-stop|planned-stop|written-unsynced|"
    r"import-unfinished|disks-in-doubt|disks-unsynced|lost-writes|unapplied-update|promoted-from|replaced|"
    r"standby-service|last-backup|last-restore-test|part-\w+|"
    r"(clock-base|peer-progress|peer-addresses|scrubs|follower)\.json"
)
MEMBER_ENTRY = rf"\.?({_FILES})(\.\d+)?{ASIDE}|{DISK}|{CLEAN_DISK}|\.+spare-.*"
"""Includes the temporary name of a file that is being replaced, but no `storage` directory."""
