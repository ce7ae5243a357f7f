"""How the server and the relay are started. The server starts empty every time."""

import struct

from exec_wrapper.protocol.description import Description, Directory, Process, StoreSpec
from exec_wrapper.stores.redis import hashes
from exec_wrapper.stores.sql_servers import password_variables, reset_command

NAME = "redis"
"""The kind and the name of the store."""
HOST, PORT = "127.0.0.1", 6379
"""The shim recognizes a connection to Redis by this port."""
DATABASES = 16
SERVER_SOCKET, CONTROL_SOCKET, CLOCK_FILE = "server.sock", "control.sock", "clock"
"""In the socket directory, which the service cannot enter."""
DUMP_FILE, LOG_DIRECTORY = "dump.rdb", "appendonlydir"
"""In the data directory."""
COMMAND_TIMEOUT_S = 30.0
"""Only a script runs this long. The relay then exits, and the adapter rebuilds the store."""
EARLIEST_US = -1000
"""At this time, no key has expired. With 1 ms, one could have, and with 0, the server aborts in a long operation."""
EXPIRE = "SPARE.EXPIRE"
"""The relay's command that deletes expired keys."""

_SETTINGS = {
    "port": "0",
    "databases": str(DATABASES),
    "save": "",
    "appendonly": "yes",
    # The relay reads the append-only file, so it also decides when that is synced and replaced.
    "appendfsync": "no",
    "auto-aof-rewrite-percentage": "0",
    # To switch off active expiry, and to load a dump.
    "enable-debug-command": "local",
    # Trimming with ~ removes whole nodes, whose bounds would otherwise depend on a replica's history.
    "stream-node-max-entries": "1",
    "hash-max-listpack-entries": str(hashes.FIELDS_MAX),
    "hash-max-listpack-value": str(hashes.BYTES_MAX),
    # The relay subscribes, and reads only after each command.
    "client-output-buffer-limit": "pubsub 0 0 0",
    "hz": "1",
    # That thread computes its deadlines from the server's clock, so it would spin, and the server would never be idle.
    "jemalloc-bg-thread": "no",
    "loglevel": "warning",
    # A crash report would quote the last command, which may contain users' secrets.
    "crash-log-enabled": "no",
    "set-proc-title": "no",
}


def redis_server(
    program: str = "/usr/bin/redis-server",
    user: str = "redis",
    directory: str = "/var/lib/spare-redis",
    socket_directory: str = "/run/spare-redis",
    run_directory: str = Description.run_directory,
    code_directory: str = "/opt/spare",
    host: str = HOST,
    password_file: str = "",
) -> tuple[list[Process], StoreSpec]:
    """Return the server, the relay and the store. `code_directory` contains the package `exec_wrapper`."""
    data, clock = directory + "/data", f"{socket_directory}/{CLOCK_FILE}"
    settings = {**_SETTINGS, "dir": data, "unixsocket": f"{socket_directory}/{SERVER_SOCKET}"}
    # The clock is set from the start, so that no key of a rescued data directory expires.
    earliest = "".join(f"\\{byte:o}" for byte in struct.pack("=q", EARLIEST_US))
    set_clock = ["/bin/sh", "-ec", f'printf "{earliest}" >"$0"; exec "$@"', clock]
    server = Process(
        name=NAME,
        command=[program, *(word for name, value in settings.items() for word in ("--" + name, value))],
        user=user,
        environment={"SPARE_SHIM_CLOCK": clock, "LC_ALL": "C"},  # Lua sorts by the locale.
        directories=[Directory(directory, user, 0o700), Directory(socket_directory, user, 0o700)],
        prepare_command=[*set_clock, *reset_command(directory, "mkdir new")],
        ready_address="unix:" + settings["unixsocket"],
        stop_signal="SIGKILL",
        is_database=True,
    )
    relay = Process(
        name="redis-relay",
        command=["python3", "-BEs", "-m", __package__ + ".relay", host, socket_directory, data, run_directory],
        user=user,
        secret_environment=password_variables(password_file),
        working_directory=code_directory,
        ready_address=f"unix:{socket_directory}/{CONTROL_SOCKET}",
        stop_signal="SIGKILL",
        preload=False,
        is_database=True,
    )
    return [server, relay], StoreSpec(NAME, NAME, {"socket_directory": socket_directory, "data_directory": data})
