"""The replica manager, which is the trusted process of each server, and the tools around it.

The packages are layers; each imports only from the lines below it (docs/internals/architecture.md):

    cli                                 the `spare` command
    proxy_startup                       starts the process of `spare proxy`
    api, deploy                         dashboard; runs a cell on one machine or on hosts
    state                               export, backups, import and rescue of a service's state
    proxy, services                     the proxy for HTTP and PostgreSQL, and the gateway; tools for wrapped services
    admin, server, client               operator library; the server process; client libraries
    byzantine                           replication logic of the modes `pbft` and `rebft`, without I/O
    core, hypervisor, intake, records   replication logic without I/O; drivers; listeners; file formats
    config                              the configuration file
    protocol, system                    identifiers and messages; operating system helpers

The replication logic decides by the digests of replies, updates and snapshots. docs/threat-model.md lists the few
places in which a server parses the bytes of clients and domains. Source: SPARE §4.3.
"""
