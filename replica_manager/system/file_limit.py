"""Fits the number of client connections to this process's limit on open files.

Every connection is an open file. Without a reserve, clients could use up all descriptors, and the hypervisor driver or
the agreement log would fail next.
"""

import resource

FILES_RESERVED = 512 + 2 * 1024
"""Descriptors reserved for the log, keys, links to peers and domains, operator ports and libraries; and for up to one
backlog of connections on each listening socket, which the event loop accepts before it can refuse them.
"""


def admit_connections(connections_max: int) -> int:
    """Raise the limit on open files as far as needed and allowed; return how many client connections fit.

    Source: getrlimit(2). Login sessions and services start with a soft limit of 1024 and a much higher hard limit.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = connections_max + FILES_RESERVED
    if soft == resource.RLIM_INFINITY:
        return connections_max
    if soft < wanted:
        soft = wanted if hard == resource.RLIM_INFINITY else max(soft, min(wanted, hard))
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
    return min(connections_max, max(soft - FILES_RESERVED, soft // 2))
