"""The schema of the configuration file. One TOML file describes a whole cell, and every member reads the same file.

The types here bound single values; `loader` applies the rules that involve several values. The configuration
reference is generated from the docstrings of the sections and fields.
"""

from pathlib import Path
from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from replica_manager.protocol.modes import BYZANTINE_MODES, TPM_MODES, ModeName
from replica_manager.protocol.version import NEWEST_VERSION, OLDEST_VERSION

CELL_NAME_PATTERN = r"^[a-z]([a-z0-9-]{0,22}[a-z0-9])?$"
CellName = Annotated[
    str,
    Meta(
        pattern=CELL_NAME_PATTERN,
        description="at most 24 characters (a-z, 0-9, inner hyphens) that starts with a letter",
    ),
]
"""Restricted because it is used in paths, certificates and names of network namespaces."""
ExtraActive = Annotated[int, Meta(ge=0, le=16)]
Faults = Annotated[int, Meta(ge=1, le=16)]
"""Limited because every server keeps a connection to every other one."""
ServerCount = Annotated[int, Meta(ge=0, le=16)]
Slot = Annotated[int, Meta(ge=0, le=20)]
"""Limited so that the default ports stay below those that Linux gives to outgoing connections."""
Weight = Annotated[int, Meta(ge=0, le=1000)]
SliceWeight = Annotated[int, Meta(ge=1, le=10_000)]
CheckpointSlots = Annotated[int, Meta(ge=2, le=250)]
Pcr = Annotated[int, Meta(ge=0, le=15)]
"""Limited because a host can reset later PCRs without a reboot."""
MemberId = Annotated[int, Meta(ge=0, le=255)]
Milliseconds = Annotated[int, Meta(ge=1, le=86_400_000)]
"""At most one day. A larger value is probably in the wrong unit."""
CrashMilliseconds = Annotated[int, Meta(ge=2000, le=86_400_000)]
"""At least 2 s. A shorter silence may be a scheduling or garbage collection pause rather than a crash."""
ApprovalPublicKey = Annotated[str, Meta(pattern="^([0-9a-f]{64})?$", description="64 hexadecimal digits")]
Bytes = Annotated[int, Meta(ge=1024, le=1 << 40)]
FrameBytes = Annotated[int, Meta(ge=1024, le=(1 << 32) - 1)]
"""A frame's length is encoded as an unsigned 32-bit integer."""
HeadBytes = Annotated[int, Meta(ge=1024, le=64 * 1024)]
"""The generic adapter accepts request heads of at most 64 KiB."""
Count = Annotated[int, Meta(ge=1, le=1_000_000_000)]
Span = Annotated[int, Meta(ge=0, le=1_000_000_000)]
"""A count or duration for which 0 disables the feature."""
Share = Annotated[float, Meta(ge=0.01, le=1.0)]
"""At least 0.01. A domain with a smaller share never becomes ready."""
ClockStart = Annotated[int, Meta(ge=0, lt=1 << 62)]
DiskMib = Annotated[int, Meta(ge=0, le=1 << 20)]
ProtocolVersion = Annotated[int, Meta(ge=OLDEST_VERSION, le=NEWEST_VERSION)]
Lanes = Annotated[int, Meta(ge=0, le=64)]
RequestSeconds = Annotated[int, Meta(ge=0, le=3600)]
Vcpus = Annotated[int, Meta(ge=1, le=64)]
MemoryMib = Annotated[int, Meta(ge=0, le=1 << 20)]
Port = Annotated[int, Meta(ge=1, le=65535)]
OptionalPort = Annotated[int, Meta(ge=0, le=65535)]
RouterId = Annotated[int, Meta(ge=0, le=255)]
ProbePath = Annotated[
    str, Meta(pattern=r"^(/[!-~]{0,999})?\Z", description="at most 1000 URL characters that is empty or starts with /")
]


class CellSection(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """`[cell]`: settings of the cell as a whole."""

    name: CellName
    """Name of the cell, used in paths, certificates and network namespaces. Cells on one machine need different
    names."""
    f: Faults = 1
    """Number of simultaneous faults to tolerate. The cell has `f + 1` servers, but `2f + 1` with `mode = "appbft"`.
    For the modes in which servers may lie, see `servers`."""
    mode: ModeName = "spare"
    """Replication mode. `pbft` and `rebft` also tolerate servers that lie, and `minbft` and `reminbft` do so with a TPM
    in each host; `crash` and `appbft` are baselines for measurements. Once the cell has served, it can only switch
    between `pbft` and `rebft`, or between `minbft` and `reminbft`. Only these four modes can change `f`."""
    witnesses: int | None = None
    """Number of witnesses: by default one fewer than servers (`f`, or `2f` with `mode = "appbft"`), which keeps
    agreement safe under any network fault. The only other value is 0. The cell then treats a silent server as crashed,
    and relies on `fencing` to make sure that it is."""
    kind: Literal["one-machine", "hosts"] = "one-machine"
    """`one-machine`: `spare deploy` starts the whole cell on this machine. `hosts`: it starts each member on that
    member's host, under systemd."""
    network: Literal["namespaces", "loopback"] = "namespaces"
    """For one-machine cells: a network namespace per member (needs root), or plain processes on 127.0.0.1."""
    state_dir: str = "var/cell"
    """Directory for agreement logs, domain disks, keys, events and process logs; `spare undeploy --purge` deletes it.
    Each cell needs its own, so two configuration files in one directory must set it."""
    runtime_dir: str = ""
    """Directory for sockets and process records: one per cell, initially empty or absent, and short, because socket
    paths are limited to 107 bytes. Default: `/run/spare/NAME` (below `/dev/shm` if `/run` is not in memory), or
    `/dev/shm/spare-UID/NAME` for users other than root."""
    durability: Literal["sync", "async", "none"] = "sync"
    """When the agreement log is synced. `sync`: before every acknowledgement, so that it survives a power cut of the
    whole cell; `async`: every 10 ms; `none`: never, for measurements."""
    fencing: str = "local"
    """With `witnesses = 0`, how a silent server is stopped before the cell continues without it. `local` kills its
    processes on this machine, `none` does nothing, and any other value is a command that powers it off."""
    restart: Literal["always", "never"] = "always"
    """For one-machine cells: whether a supervisor restarts members that exit, with a delay that grows from 1 s to 30 s.
    On hosts, use `Restart=` in the systemd unit."""
    max_clock_skew_ms: Milliseconds = 1000
    """How far the servers' clocks may differ. If a server gives a request a time that is further ahead of the leader's
    clock, the time is lowered. Clocks that differ by more also raise the alarm `clock_wrong`."""
    # The members of 0.5.0 store their applied settings with the other name, and read those of this release.
    max_protocol_version: ProtocolVersion = msgspec.field(default=NEWEST_VERSION, name="speak_at_most")
    """Highest protocol version to use; at least 6. The cell switches to a version once all members support it, and the
    previous release then cannot run it. To keep a downgrade possible, set that release's version."""
    passive_mode: Literal["suspended", "running", "stopped"] = "suspended"
    """`suspended`: passive replicas get no CPU between refreshes. `running`: they keep running, which uses CPU but
    handles faults faster. `stopped`, only in the mode `spare`: they keep only their disks, which saves their memory,
    but after a fault clients wait for a boot."""
    extra_active: ExtraActive = 0
    """Number of active domains in addition to those whose votes a request needs, so that the cell need not wait for a
    replica that is sometimes slow. Each adds one domain, and its memory, to a server."""
    repair: Literal["immediate", "next-recovery"] = "immediate"
    """When a server gets a new passive replica after its own was activated or has failed: at once, or only in the next
    proactive recovery."""
    state_disk_mib: DiskMib = 0
    """For disk failure tests, with `fault_injection` and root: mounts an ext4 image of this size (at least 16; 0
    disables it) on each member's `state_dir/sN` or `wN`, which by default also holds the domain disks.
    `spare deploy --stop` unmounts `sN.ext4`; `--fresh` and `--purge` delete it."""
    held_requests: Literal["resolve", "wait"] = "resolve"
    """What happens to a request that crashes more domains than the cell tolerates. `resolve`: the cell skips it if no
    client can have received a reply, and otherwise retries with backoff; `wait`: it stays held until
    `spare resolve`."""
    servers: ServerCount = 0
    """Number of servers if they may lie. 0 means the fewest that keep serving with `f` faults: `3f + 1` with `pbft` and
    `rebft`, and `2f + 1` with `minbft` and `reminbft`."""
    slot: Slot = 0
    """Cells that share a host need different slots and names. In a slot other than 0, the cell's units and files are
    named after the cell, and its default ports are `1000 * slot` higher. It cannot change after the deployment."""

    @property
    def is_byzantine(self) -> bool:
        """Whether the mode is one in which a whole server may lie."""
        return self.mode in BYZANTINE_MODES

    @property
    def has_tpms(self) -> bool:
        """Whether the mode is one in which each server has a TPM."""
        return self.mode in TPM_MODES

    @property
    def has_shared_tpms(self) -> bool:
        """Whether the TPMs are on the same machine as all servers, so that its intruder has them all."""
        return self.has_tpms and self.kind == "one-machine"

    @property
    def has_namespaces(self) -> bool:
        """Whether the members and the clients each have a network namespace on this machine."""
        return self.kind == "one-machine" and self.network == "namespaces"


class ServiceSection(msgspec.Struct, forbid_unknown_fields=True, frozen=True, omit_defaults=True):
    """`[service]`: what runs in the domains."""

    image: str = ""
    """Image that a new cell boots and `spare image roll` deploys: `NAME` (its newest image) or `NAME-DIGEST`. Optional
    only with `driver = "subprocess"`. That driver runs the image in private namespaces, which needs root. If `command`
    is set too, this key instead names a program that was added with `spare image add`."""
    command: list[str] = []
    """Wrapper command for `driver = "subprocess"`, required unless `image` is set; `python3 -m exec_wrapper` works with
    any `python3` in `PATH`. Placeholders: `{channel}` (socket to listen on), `{disk}` (the domain's directory),
    `{domain}` and `{image}` (their names), `{program}` (directory of the program image)."""
    listen: Literal["http", "framed"] = "framed"
    """Client protocol: `framed` (the client library), or `http`, which also serves framed clients on `framed_address`.
    An image built from a service description requires `http` and makes it the default."""
    memory_mib: MemoryMib = 0
    """Memory of each virtual machine or container, in MiB. 0 uses the image's value."""
    clock_start_us: ClockStart = 0
    """The service's clock at the first request, in microseconds since 1970-01-01 UTC, for data sets that age (such as
    auctions). 0 uses the current time."""
    record: str = ""
    """Directory in which each server records every agreed request with its stable reply and update; by default nothing
    is recorded. Recordings contain all client traffic, including passwords."""
    determinism: Literal["strict", "best-effort"] = "strict"
    """`strict`: a replica whose result differs is faulty; `best-effort`: correct replicas may differ, and the adapter
    must be able to rewind. It cannot change later, and defaults to `best-effort` for an image built from a service
    description."""
    vcpus: Vcpus = 1
    """Virtual processors of each virtual machine, or the CPU limit of each container. More than one mainly helps
    reads; see `lanes`."""
    lanes: Lanes = 0
    """Read-only requests that a replica executes at the same time, if its adapter supports that; 0 uses `vcpus`. Use
    more lanes than processors if requests spend time waiting. Each lane may need the memory of one more worker process.
    Servers may use different values."""
    unordered_reads: bool = True
    """Answer read-only requests without a log entry, if the adapter supports it."""
    request_timeout_s: RequestSeconds = 0
    """The time after which the adapter ends a request; 0 uses the image's value. `execution_limit_ms`, `unanswered_ms`
    and the proxy's deadline derive from it. Set it for a host that lacks the image, such as that of a proxy."""
    concurrent_writers: bool = False
    """For a cell that serves PostgreSQL: let transactions write at the same time, with PostgreSQL's own isolation
    levels. If false, every transaction is serializable. Only the proxy reads it, when it starts. See
    docs/serve/postgresql.md."""
    readers_keep_turn: bool = False
    """For a cell that serves PostgreSQL: let writers wait for a slow transaction that has only read, so that it need
    not retry if it writes later. It has no effect with `concurrent_writers`. Only the proxy reads it, when it starts.
    See docs/serve/postgresql-transactions.md."""


class HttpSection(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """`[http]`: how `spare proxy` and servers with `listen = "http"` accept HTTP clients.

    See docs/operate/address.md.
    """

    forwarded_headers: bool = False
    """Pass the client's address and scheme to the service in `X-Forwarded-For` and `X-Forwarded-Proto`, and remove such
    headers sent by clients. On by default for an image built from a service description."""
    trusted_proxies: list[str] = []
    """Addresses or networks, such as `"10.0.0.0/24"`, of proxies that may supply the client's address."""
    proxy_protocol: bool = False
    """Expect a PROXY protocol header (version 1 or 2) from trusted proxies. Needs `trusted_proxies`."""
    tls_certificate: str = ""
    """PEM certificate chain, reloaded when it changes. If set, `public_address`, `publish` and the proxy serve HTTPS
    instead of HTTP."""
    tls_key: str = ""
    """PEM file with the unencrypted key. It may be the same file as `tls_certificate`."""
    head_bytes_max: HeadBytes = 32 * 1024
    """Largest request head, including forwarded headers. A larger one gets status 431."""
    header_lines_max: Count = 1000
    """Maximum number of header lines in a request. A request with more gets status 431."""
    target_bytes_max: HeadBytes = 16 * 1024
    """Longest percent-encoded path and query. A longer one gets status 414."""
    client_timeout_ms: Milliseconds = 60_000
    """Time limit for a request head, and for a pause in a request body. A slower client gets status 408."""
    idle_timeout_ms: Milliseconds = 300_000
    """A connection is closed when the client has neither sent nor read for this long."""
    body_bytes_per_s_min: Span = 0
    """Lowest rate at which a client must send a request body. A client that falls behind this rate by
    `client_timeout_ms` gets status 408. 0 allows any rate."""


class HypervisorSection(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """`[hypervisor]`: how domains are run."""

    driver: Literal["libvirt", "lxc", "subprocess"] = "libvirt"
    """`libvirt` runs virtual machines; `lxc` runs the same images as containers, at native speed but sharing the host's
    kernel. `subprocess` runs child processes without isolation, for development and measurements."""
    uri: str = ""
    """URI of the libvirt hypervisor, ignored with `driver = "lxc"`. The default is `qemu:///embed`, a private
    hypervisor per server without a daemon; `qemu:///system` uses the host's libvirtd and needs root."""
    acceleration: Literal["auto", "kvm", "tcg"] = "auto"
    """`auto` uses KVM if a probe (up to 20 s) succeeds, and otherwise emulation, with a health warning. A failed probe
    is repeated when later domains boot: the first time without delay, and then after pauses of at least 1, 10 and from
    then on 60 minutes. Running domains stay emulated."""
    isolation: Literal["vm", "none"] = "vm"
    """Must be `none` with `driver = "subprocess"`, so that a cell never lacks isolation by accident. Omit it for
    `lxc`."""
    channel: Literal["virtio"] = "virtio"
    """How a server reaches a domain: a virtio-serial port, with no network card. Containers inherit a socket
    instead."""
    cpu_weight_background: Share = 0.1
    """CPU share, relative to a serving domain, of domains that boot in a running cell or transfer a snapshot while no
    request waits for them; needs root or `CAP_SYS_NICE`. So that it does not starve, a domain gets a full share once
    its boot has used half of `boot_ms`, or after 10 s with less than 5 % of a CPU. The domains of a joining server
    always have a full share."""
    image_dir: str = "var/images"
    """Directory of the image catalog. If the default does not exist, SPARE looks for the image in its data directory;
    see docs/install.md."""
    qemu_user: str = "auto"
    """User that QEMU runs as with the embedded driver; `root` disables the confinement. `auto` gives each machine its
    own unprivileged user id, or uses the server's user, with a warning, if the host does not allow that."""
    cpu_weight_recovery: Share = 0.02
    """CPU share of background work, in place of `cpu_weight_background`, in a proactive recovery or roll-out while no
    replica is missing. If the file sets `cpu_weight_background` but not this key, that value applies to both."""
    saved_machines: bool = True
    """Restore fresh virtual machines from a machine that was saved after its boot. The replicas of a server then share
    their address layout; see docs/internals/design/saved-machines.md. If false, every domain boots."""
    passive_memory: Literal["release", "keep"] = "release"
    """`release` moves the memory that a suspended replica does not use to the host's swap space, if it has any; needs
    root. `keep` leaves it in place, so that an activated replica never waits for that disk. See
    docs/install.md#size-the-hosts."""
    mixed_processors: bool = False
    """Deploy a server on a new host even if its domains would see another processor than the others. Correct replicas
    disagree if their results depend on it; see docs/reference/hosts.md#processors."""


class ApprovalSection(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """`[approval]`: which images may be booted. See docs/operate/settings-and-images.md."""

    public_key: ApprovalPublicKey = ""
    """If set, only images approved with the matching private key boot (see `spare image keygen`), and a name means its
    newest approved image. Otherwise every intact image boots."""


class AlarmSection(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """`[alarm]`: a command that notifies an operator. docs/operate/runbook.md lists the alarms."""

    command: list[str] = []
    """Command to run for each alarm, with kind, server and message as extra arguments and the event as JSON on standard
    input. By default, alarms are only logged as events."""
    interval_ms: Milliseconds = 60_000
    """Minimum time between notifications for the same alarm and server. Alarms within this time are suppressed. At its
    end, the newest of them is sent, with a count of those suppressed."""
    limit_ms: Milliseconds = 30_000
    """Time limit of the alarm command. A slower command is killed, and the failure is logged as an event."""


class DrillsSection(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """`[drills]`: real faults that an operator causes with `spare drill`."""

    enabled: bool = False
    """Allows `spare drill`, which makes a domain fail on purpose. Until a drill ends, the cell tolerates one fault
    fewer."""
    probe_path: ProbePath = "/"
    """With `listen = "http"`, a drill on an idle cell requests this path with `GET`. If the path is empty, the drill
    waits for a client's request instead."""


class BackupSection(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """`[backup]`: defaults of `spare backup`."""

    directory: str = ""
    """Where backups are written, on the machine that runs the command. If it is set, a systemd timer on each server's
    host also writes scheduled backups there."""
    interval_s: Count = 86_400
    """Time between scheduled backups. The packaged timer checks once an hour."""
    keep_last: Count = 3
    """Number of newest backups to keep."""
    keep_daily: Span = 7
    """Also keep the last backup of each day (UTC), for this many days. Days without a backup do not count."""
    keep_weekly: Span = 4
    """Also keep the last backup of each week, for this many weeks."""
    repository: str = ""
    """A restic repository that takes the place of `directory`, such as `sftp:user@host:/srv/shop` or a path. Its
    secrets are in the directory `backup-keys` next to this file. See docs/operate/backup.md#back-up-off-the-site."""
    archive_interval_s: Span = 60
    """With `repository`: time between two uploads of the newest updates, and so about the writes that are lost with all
    hosts. 0 archives no updates, so that a restore can only return to a backup."""
    archive_bytes_max: Bytes = 1024 * 1024 * 1024
    """Space in each server's `state_dir` for updates that wait for their upload. Beyond it, the oldest are dropped, and
    the archive gets a gap."""

    @property
    def is_archiving(self) -> bool:
        """Whether the servers keep their stable updates for the repository."""
        return bool(self.repository and self.archive_interval_s)


class ResourcesSection(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """`[resources]`: what a cell's members and domains may use together on each host.

    See docs/operate/deploy.md#share-hosts.
    """

    cpu_weight: SliceWeight = 100
    """The cell's share of busy processors, relative to the weights of the other cells on the host."""
    cpu_percent_max: Span = 0
    """CPU time, in percent of one processor, even if the host is idle. 0 means no limit."""
    memory_mib_max: MemoryMib = 0
    """Memory in MiB, including the page cache. Beyond it, the kernel kills a process of this cell. 0 means no limit."""
    io_weight: SliceWeight = 100
    """The cell's share of a busy disk. It applies only to disks with the scheduler `bfq` or with `io.cost`."""
    disk_mib_per_s_max: MemoryMib = 0
    """MiB per second that may be read from each disk with `state_dir` or `storage`, and as many that may be written.
    0 means no limit."""
    swap_mib: MemoryMib = 0
    """Size of a swap file that `spare deploy` keeps on each server's host, so that passive replicas can give memory
    back. Use at least four times a domain's memory. 0 removes the file. See docs/install.md#passive-replicas."""
    swap_optional: bool = False
    """Create no swap file on a host that has `swap_mib` of swap space already, or is unsuitable for the file. With
    `false`, every server's host gets the file, and an unsuitable host stops the deployment."""


class ServerSection(msgspec.Struct, forbid_unknown_fields=True, frozen=True, omit_defaults=True):
    """`[[server]]`: one section per server, `f + 1` in total. A one-machine cell may omit all of them."""

    id: MemberId
    """Server id. Ids are unique and count from 0 without gaps."""
    host: str = ""
    """Host name, required with `kind = "hosts"`. Two members on one host cause a warning, because they fail
    together."""
    public_address: str = ""
    """`address:port` for clients, required on hosts. A one-machine cell with `network = "namespaces"` always uses
    10.77.0.(10 + id):7700. With `network = "loopback"`, the default is 127.0.0.1:(7100 + id)."""
    framed_address: str = ""
    """With `listen = "http"`: `address:port` for `spare proxy` and framed clients; on hosts, set it on all servers or
    none. A one-machine cell with `network = "namespaces"` always uses port 7701. With `network = "loopback"`, the
    default is port 7400 + id."""
    private_address: str = ""
    """`address:port` for the other members, required on hosts. A one-machine cell with `network = "namespaces"` always
    uses 10.78.0.(10 + id):7800. With `network = "loopback"`, the default is 127.0.0.1:(7200 + id)."""
    publish: str = ""
    """For one-machine cells: an extra `address:port` on the machine itself, for clients outside the cell's networks."""
    admin_address: str = ""
    """`address:port` for `/metrics` and `/healthz`, inside the server's network namespace if it has one. In a
    one-machine cell with `network = "loopback"`, the default is port 7300 + id. Otherwise there is none."""
    storage: list[str] = []
    """Two directories for the disks of the server's domains, ideally on different devices, so that one failure does not
    destroy both domains. The default is `sN/a` and `sN/b` below `state_dir`. Do not share them between cells: servers
    delete disks that they do not recognize."""
    image: str = ""
    """Overrides `[service] image` for this server, for example with another operating system or database."""
    uri: str = ""
    """Overrides `[hypervisor] uri` for this server."""
    rack: str = ""
    """Rack name. Two members in one rack cause a warning, and `spare cell check` scores hosts and racks for
    diversity."""
    management_address: str = ""
    """`address:port` for operators' commands over mutual TLS. On hosts the default is `private_address` with a port
    that is 100 higher; one-machine cells have none by default."""
    ssh: str = ""
    """`[user@]host` at which `spare deploy` logs in; by default `host`."""
    second_image: str = ""
    """The image of one of the server's two domains; the other boots `image`. Only with `mode = "spare"`."""
    tpm: str = ""
    """With `minbft` and `reminbft`: the device or Unix socket of the server's TPM 2.0. On hosts, the default is
    `/dev/tpmrm0`. A one-machine cell by default starts a `swtpm`, which protects nothing."""

    @property
    def images(self) -> tuple[str, ...]:
        """The distinct images of the server's domains; empty if they have none."""
        return tuple(dict.fromkeys(filter(None, (self.image, self.second_image))))


class WitnessSection(msgspec.Struct, forbid_unknown_fields=True, frozen=True, omit_defaults=True):
    """`[[witness]]`: one section per witness. A one-machine cell may omit all of them."""

    id: MemberId
    """Witness id. Ids are unique and count from 0 without gaps."""
    host: str = ""
    """Host name, required with `kind = "hosts"`. Prefer a host that runs no server."""
    private_address: str = ""
    """`address:port` for the servers, required on hosts. A one-machine cell with `network = "namespaces"` always uses
    10.78.0.(110 + id):7800. With `network = "loopback"`, the default is 127.0.0.1:(7250 + id)."""
    rack: str = ""
    """Rack name. Two members in one rack cause a warning."""
    management_address: str = ""
    """`address:port` for operators' commands over mutual TLS. On hosts the default is `private_address` with a port
    that is 100 higher; one-machine cells have none by default."""
    ssh: str = ""
    """`[user@]host` at which `spare deploy` logs in; by default `host`."""
    admin_address: str = ""
    """`address:port` for `/metrics` and `/healthz`. By default there is none."""


class UpdatesSection(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """`[updates]`: how passive replicas are kept nearly up to date."""

    refresh_updates_max: Count = 100
    """A passive replica is refreshed, that is, resumed to apply its updates, when this many non-empty ones are
    waiting. With `passive_mode = "stopped"`, the default is 5000."""
    refresh_bytes_max: Bytes = 4 * 1024 * 1024
    """A passive replica is also resumed to apply its updates when this many bytes of them are waiting. With
    `passive_mode = "stopped"`, the default is 32 MiB."""
    buffer_entries_max: Count = 100_000
    """Number of updates that may wait in memory for a server's passive replica. When this buffer is full, the server
    answers `unavailable`."""
    buffer_bytes_max: Bytes = 256 * 1024 * 1024
    """Bytes of updates that may wait in memory for a server's passive replica. The default grows to at least 4 times
    `frame_bytes_max`."""
    applied_timeout_ms: Milliseconds = 30_000
    """A passive replica that does not confirm a batch of updates within this time is suspected."""
    buffer_disk_bytes_max: Bytes = 4 * 1024 * 1024 * 1024
    """Space in `state_dir` for updates that wait during a snapshot transfer. Once this space or the disk is full,
    further updates stay in memory."""
    backlog_bytes_max: Annotated[int, Meta(ge=0, le=1 << 40)] = 256 * 1024 * 1024
    """Space in `state_dir` for the updates that an absent server misses. With them, it resumes with its own disks;
    once they exceed this limit, it loads snapshots. With 0, a server always returns with fresh domains."""


class RecoverySection(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """`[recovery]`: proactive recovery, which replaces domains even though no fault is known, and scrubs."""

    interval_s: Span = 86_400
    """Seconds from the end of one recovery to the start of the next. 0 disables this trigger. The modes `crash` and
    `appbft` have no recoveries. For a wrapped service, the default is 0 while the catalog has any wrapped image of
    release 0.5.0 or earlier."""
    updates: Span = 0
    """Start a recovery when this many requests have changed the state since the last one. 0 disables this trigger."""
    resilient_every: Count = 10
    """One in this many recoveries is resilient: it compares the snapshots of the active replicas too, and not only
    those of the passive ones."""
    clean_disk_bytes_min: Span = 16 * 1024 * 1024
    """In mode `spare`: from this size of the service's snapshot on, each server keeps two clean disks, and a fresh
    domain starts on a copy of one instead of loading a snapshot. 0 disables them."""
    clean_disk_updates_max: Count = 5000
    """A clean disk is brought up to date when it lacks this many updates, or 32 MiB of them. That takes a boot."""
    proving_votes: Count = 100
    """Number of votes that a domain on a new image must cast for stable results before the roll-out accepts the image
    on its server."""
    dissent_interval_s: Count = 600
    """With `determinism = "best-effort"`, `pbft` or `rebft`: minimum seconds between two replacements of a domain
    whose results differ from the agreed ones."""
    scrub_interval_s: Span = 86_400
    """Seconds between two scrubs of each server. A scrub checks the disks of its replicas, and compares their state
    with that of others. 0 disables the schedule."""
    scrub_pause_ms: Span = 250
    """In mode `spare`, for a service that cannot answer during a snapshot: a scrub compares the active replicas too if
    the passive ones took less than this time. Clients then wait about as long."""
    host_command: list[str] = []
    """For `spare recover --hosts`: the command on the workstation that resets and reinstalls a server's host, without
    that host's help. It gets the host's name as an extra argument. Every host can read this file, so keep passwords out
    of it."""
    host_interval_s: Span = 0
    """Seconds in which `spare recover --hosts --schedule` renews every host once. Servers raise an alarm if a host has
    not been reinstalled for twice as long. 0 disables both."""
    host_limit_s: Count = 3600
    """Time limit of `host_command`, in seconds. A slower command is killed, and the turn fails."""


class LimitsSection(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """`[limits]`: size and queue limits.

    When a queue is full, clients may get `unavailable` (503) without any event being logged. The DELIVERED, STABLE and
    BUFFERED columns of `spare status` then show where the backlog is.
    """

    request_bytes_max: Bytes = 1024 * 1024
    """Largest client request, including its HTTP headers; at most 268435456."""
    frame_bytes_max: FrameBytes = 16 * 1024 * 1024
    """Largest message between a server and its domain. A request's reply and update must fit into one message. The
    default grows to at least twice `request_bytes_max` plus 1 MiB."""
    state_part_bytes_max: Bytes = 256 * 1024
    """Largest part of a snapshot."""
    log_entries_max: Count = 20_000
    """Entries between two durable checkpoints of the cell state. The agreement log is truncated at a checkpoint once
    every domain's disk covers it, so the log holds at most about twice this many entries."""
    log_bytes_max: Bytes = 256 * 1024 * 1024
    """Bytes of log between two durable checkpoints of the cell state; see `log_entries_max`. A restarting server
    briefly needs twice the size of its log in memory."""
    lag_requests_max: Count = 20_000
    """Number of answered requests that the cell keeps for a server that lags. A server that is further behind, and also
    `lag_ms` behind in time, is evicted and rejoins. If twice this number pile up, clients get
    `unavailable`."""
    lag_bytes_max: Bytes = 512 * 1024 * 1024
    """Bytes of requests and results that the cell keeps for a server that lags; see `lag_requests_max`. The default
    grows to at least 8 times `frame_bytes_max`."""
    client_table_entries_max: Count = 50_000
    """Clients that the cell remembers, so that a retried request is answered without being executed again. The client
    that has been idle longest is dropped first."""
    open_requests_max: Count = 4096
    """Maximum number of requests that are ordered but still lack enough equal votes. Further requests get
    `unavailable`."""
    connections_max: Count = 8192
    """Client connections per server, and as many again on `framed_address`. The connection of a vanished client is
    closed after two minutes, or about 15 if a reply was in flight (`net.ipv4.tcp_retries2`)."""
    record_bytes_max: Bytes = 1 << 30
    """Size at which a recording of requests (`[service] record`) stops. The server logs `recording_full` and keeps
    serving."""
    own_entries_max: Count = 8192
    """Maximum number of log entries, such as requests, that one server has proposed and that are not ordered yet."""
    spool_bytes_max: Bytes = 1024 * 1024 * 1024
    """Space in temporary files for requests and replies above 1 MiB, counted separately for those being received,
    queued and sent. The default grows to at least 8 times `frame_bytes_max`."""
    set_aside_bytes_max: Bytes = 16 * 1024 * 1024 * 1024
    """Space for disks and logs that a server keeps in case their state is needed. Exceeding it raises the alarm
    `set_aside_full`; nothing is deleted."""


class TimeoutsSection(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """`[timeouts]`: timeouts and intervals, in milliseconds."""

    heartbeat_ms: Milliseconds = 100
    """Interval of the leader's heartbeats. It must be at most half of `election_ms`, and should be at most a third."""
    election_ms: Milliseconds = 1000
    """A server starts an election when it has not heard from the leader for a random time between this value and twice
    this value. Witnesses vote in place of a server that has been silent for half this value. It must be below
    `crash_ms`."""
    crash_ms: CrashMilliseconds = 4000
    """A server that is silent for this long is declared crashed, and the cell continues without it."""
    lag_ms: CrashMilliseconds = 10_000
    """A live server that is this far behind is evicted if it also exceeds `lag_requests_max` or `lag_bytes_max`."""
    fence_ms: Milliseconds = 30_000
    """Time limit of the fencing command. A slower command is killed, counts as failed and is retried."""
    fence_delay_ms: Milliseconds = 5_000
    """With `witnesses = 0`, the server with the lowest id fences a silent peer at once. Each other server first waits
    this long for every live server with a lower id, so that two servers do not fence each other."""
    stall_start_ms: Milliseconds = 250
    """Shortest time to wait for a domain's vote after another domain has voted, before the request stalls. The wait
    grows to twice the longest recent delay of a vote."""
    stall_max_ms: Milliseconds = 30_000
    """Longest time to which the wait for a vote, which starts at `stall_start_ms`, can grow."""
    execution_limit_ms: Milliseconds = 120_000
    """A domain that needs longer for one attempt at a request is stopped."""
    state_ms: Milliseconds = 120_000
    """A snapshot transfer that makes no progress for this long is given up and retried. A domain that was asked for its
    snapshot and sent nothing is suspected."""
    progress_ms: Milliseconds = 1000
    """Longest interval between a server's progress reports to the others."""
    boot_ms: Milliseconds = 300_000
    """Time limit for a domain to boot and respond. It is extended on an overloaded host."""
    unanswered_ms: Milliseconds = 5_000
    """A server reports `not_serving` when requests have waited this long and none was answered. The next reply ends
    that state. Set it above the service's slowest normal request. A server that is stopping also waits this long for
    its open requests, but at most a minute."""
    maintenance_ms: Milliseconds = 600_000
    """How long a member may be away after a planned stop, until it serves again, before its absence raises alarms."""
    slow_request_ms: Milliseconds = 10_000
    """When a request has run this long and no other was answered, a server names it in its status. The server is then
    `not_serving` if other requests wait behind it, and otherwise `degraded`. If the file sets `unanswered_ms`, that is
    the default. In the mode `spare`, `unanswered_ms` also applies if it is shorter."""


class ByzantineSection(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """`[byzantine]`: settings of the modes `pbft`, `rebft`, `minbft` and `reminbft`."""

    weights: list[Weight] = []
    """Voting weight of each server, in the order of their ids; by default 1. A server with weight 0 follows the log,
    but adds nothing to a quorum."""
    checkpoint_slots: CheckpointSlots = 100
    """Number of slots, or batches of requests, between two checkpoints. The servers work on at most twice this many
    slots beyond the last agreed checkpoint. With `minbft` and `reminbft`, the default is 10, because proposals grow
    with it."""
    calm_slots: Count = 1000
    """With `rebft` and `reminbft`: after a stall or a change of leader, all servers stay active for at least this many
    slots, or batches of requests. With selective execution, a server that has stepped in for others does so for this
    long."""
    clients: list[str] = msgspec.field(default_factory=lambda: ["proxy"])
    """Names of the processes that may submit requests, at most 64. Each has its own key."""
    proxy_address: str = ""
    """For one-machine cells: the `address:port` of the proxy that `spare deploy` starts under the first name in
    `clients`. The default is the first `publish` address of a server. Without one, it is 10.77.0.200:7700 with `network
    = "namespaces"`, and otherwise 127.0.0.1:7500."""
    execution: Literal["all", "selective"] = "all"
    """With `pbft`: whether all servers execute each request, or only `f + 1`. `selective` needs a labelled service on
    the record store, and orders all reads. See docs/byzantine.md."""
    tentative: bool = False
    """Whether servers reply one message delay earlier, by executing each request twice. It helps only between distant
    sites, and needs a strict service on the record store. See docs/reference/tentative-execution.md."""
    pcrs: list[Pcr] = msgspec.field(default_factory=lambda: [12, 13])
    """With `minbft` and `reminbft`: the two PCRs that each server extends, in ascending order. Nothing else may extend
    them while the host runs, not even another cell."""


class GatewaySection(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """`[gateway]`: where the gateway of a service with mail, outside calls, workers or daemons runs.

    See docs/serve/mail-calls-jobs.md.
    """

    enabled: bool = True
    """Whether `spare deploy` starts a gateway if the service needs one. Set it to false in a copy
    of a cell, such as a staging cell, which must not send mail or make payments."""
    address: str = ""
    """`address:port` at which the gateway accepts HTTP clients. On hosts the default is 0.0.0.0:8080. In a one-machine
    cell it is 10.77.0.200:7700 with `network = "namespaces"`, and otherwise 127.0.0.1:7500. With `pbft` and `rebft`,
    the proxy of a one-machine cell is its gateway, and this key takes precedence over `proxy_address`."""
    admin_address: str = ""
    """`address:port` for the gateway's `/metrics`. By default there is none."""
    hosts: list[str] = []
    """`[user@]host` of each gateway that `spare deploy` installs: the one for clients, and then its standby. The
    default is the hosts of the first two servers. With `pbft` and `rebft` there is no default, the hosts must run no
    server, and `clients` in `[byzantine]` must list `gateway-0`, `gateway-1` and so on, one for each host."""
    service: str = ""
    """The service description from which the gateway takes its rules and secrets. By default, that is `service.toml`
    next to this file, or else the shipped description with the name of the image."""
    always: bool = False
    """Whether `spare deploy` starts a plain proxy at `address` if it starts no gateway, so that clients need no
    `spare proxy`. It applies only to a one-machine cell."""


class FrontSection(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """`[front]`: the one address that `spare deploy` gives a cell of hosts.

    See docs/operate/address.md#set-up-a-front.
    """

    domains: list[str] = []
    """The site's DNS names, for which it gets its certificate. Every front needs one, except a front for NFS."""
    address: str = ""
    """The floating IP address, which one front host holds at a time. It must be unused, and in a network that all front
    hosts are on. Without it, each front host listens on all its addresses, for a load balancer."""
    hosts: list[str] = []
    """`[user@]host` of each front host, at least two. The default is the hosts of the servers. With `pbft` and `rebft`
    there is no default, the hosts must run no server, and `clients` in `[byzantine]` must list `gateway-0`,
    `gateway-1` and so on, one for each host."""
    interface: str = ""
    """The network interface that gets `address`. By default, each host uses the one in whose network the address is."""
    router_id: RouterId = 0
    """The VRRP router id, which must differ from that of every other floating address on the same hosts. 0 uses the
    last byte of `address`."""
    https_port: Port = 443
    """The port for HTTPS."""
    http_port: Port = 80
    """The port that redirects to HTTPS and answers ACME challenges."""
    admin_address: str = ""
    """`address:port` for `/metrics` and `/healthz` of the proxy on each front host. The default is 127.0.0.1:7380 in
    slot 0."""
    acme_directory: str = ""
    """URL of the ACME directory that issues the certificate. Setting it accepts that authority's terms of service."""
    acme_email: str = ""
    """Contact address of the ACME account."""
    acme_ca_file: str = ""
    """PEM file with the authority of the ACME directory's own HTTPS certificate, if the hosts do not trust it."""
    certificate: str = ""
    """PEM certificate chain to use instead of ACME. `spare deploy` copies it to the front hosts."""
    key: str = ""
    """PEM file with the unencrypted key of `certificate`. It may be the same file."""
    access_log: Literal["combined", "json", "off"] = "combined"
    """Format of the access log, which goes to the journal of each front host."""
    postgresql_port: OptionalPort = 0
    """For a cell that serves PostgreSQL: the port for its clients, usually 5432. It needs `address`. The front then
    passes no HTTP request to the cell. 0 is for a service that speaks HTTP."""
    nfs_port: OptionalPort = 0
    """For a cell that serves NFS: the port for its clients, usually 2049. It needs `address` and `nfs_allow`. The front
    then passes no HTTP request to the cell, and has no certificate."""
    nfs_allow: list[str] = []
    """The networks whose machines may use `nfs_port`. Each of these machines can act as any user."""

    @property
    def is_enabled(self) -> bool:
        """Whether the cell has a front."""
        return bool(self.domains or self.nfs_port)


class StandbySection(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """`[standby]`: settings for a cell that has a standby cell, or is one. See docs/operate/standby.md."""

    follower_host: str = ""
    """`[user@]host` that runs the follower while this cell is a standby. The default is the host of server 0. With
    `pbft` and `rebft` it is the first host of the front or the gateway, and it must run no server of either cell."""
    lag_alarm_s: Count = 60
    """This cell raises an alarm when its standby is this many seconds behind, or the follower is silent as long."""


class Config(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """A complete configuration file. Relative paths are relative to the file, and `~/` is the home directory."""

    cell: CellSection
    """Settings of the cell as a whole."""
    service: ServiceSection
    """What runs in the domains."""
    hypervisor: HypervisorSection = HypervisorSection()
    """How domains are run."""
    approval: ApprovalSection = ApprovalSection()
    """Which images may be booted."""
    updates: UpdatesSection = UpdatesSection()
    """How passive replicas are refreshed."""
    recovery: RecoverySection = RecoverySection()
    """When proactive recovery runs."""
    limits: LimitsSection = LimitsSection()
    """Size and queue limits."""
    timeouts: TimeoutsSection = TimeoutsSection()
    """Timeouts and intervals."""
    alarm: AlarmSection = AlarmSection()
    """How an operator is notified."""
    server: list[ServerSection] = []
    """The servers."""
    witness: list[WitnessSection] = []
    """The witnesses."""
    fault_injection: bool = False
    """Allows fault-injecting images and failing disks, for tests in one-machine cells. Put it above the first
    section."""
    path: Path = Path()
    """The file that this configuration was read from. The loader sets it; it is not a key."""
    http: HttpSection = HttpSection()
    """How HTTP clients are accepted."""
    drills: DrillsSection = DrillsSection()
    """Whether drills are allowed."""
    backup: BackupSection = BackupSection()
    """Where and when backups are written."""
    byzantine: ByzantineSection = ByzantineSection()
    """Settings of the modes `pbft` and `rebft`."""
    gateway: GatewaySection = GatewaySection()
    """Where the gateway for mail, outside calls and workers runs."""
    front: FrontSection = FrontSection()
    """The address at which browsers reach a cell of hosts."""
    resources: ResourcesSection = ResourcesSection()
    """What the cell may use of each host."""
    standby: StandbySection = StandbySection()
    """Where the follower runs, and how far a standby may lag."""


def allows_fault_injection(config: Config) -> bool:
    """Return whether a server may inject faults. The loader refuses the setting on hosts; this is a second guard."""
    return config.fault_injection and config.cell.kind == "one-machine"
