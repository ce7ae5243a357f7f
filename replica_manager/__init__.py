"""The replica manager, which is the trusted process of each server, and the tools around it.

The packages are layers; each imports only from the lines below it (docs/architecture.md):

    cli                                 the `spare` command
    lab                                 a whole cell on one machine, with its supervisor
    admin, server, client               operator library; the server process; client library and proxy
    core, hypervisor, intake, records   replication logic without I/O; drivers; listeners; file formats
    config                              the configuration file
    protocol, system                    identifiers and messages; operating system helpers

Requests, replies, updates and snapshots are opaque bytes here. Source: SPARE §4.3.
"""

from agreement.import_aliases import install
from replica_manager.moved_names import MODULES, NAMES

install(__name__, MODULES, NAMES)
