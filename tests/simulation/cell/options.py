"""What a seed draws."""

import random
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any

from agreement.paxos.settings import AgreementSettings
from replica_manager.core.clean_disk_records import CleanDiskSettings
from replica_manager.core.execution.feed import FeedSettings
from replica_manager.core.execution.retention import RECORDS_KEPT
from replica_manager.core.execution.update_buffer import SpoolSettings
from replica_manager.core.faults.fault_handling import FaultSettings
from replica_manager.core.faults.watch import WatchSettings
from replica_manager.core.membership.lag_monitor import LagSettings
from replica_manager.core.recovery.proactive_recovery import RecoverySettings
from replica_manager.core.settings import CoreSettings
from replica_manager.core.transfer.settings import RepairSettings
from replica_manager.core.voting.disputes import DisputeSettings
from replica_manager.protocol.modes import Mode, ModeName, mode_of
from replica_manager.protocol.version import FLOOR_VERSION, NEWEST_VERSION
from tests.simulation import detaching
from tests.simulation.cell.misbehaviour import KINDS

ALL_END, DISKS_FILL, SHUTDOWN, POISON = COMMON_CAUSES = ("all end", "disks fill", "shutdown", "repeated poison")
BROKEN_HOST_SHARE = 0.12
KEYS = 9
COMMON_CAUSE_SHARE = 0.25
CLIENT_TABLE_ENTRIES_MAX = 50
HISTORY_BYTES_AMPLE = 64 * 1024 * 1024
BEST_EFFORT_SHARE = 0.4
DISPUTES = DisputeSettings(timeout_ms=4_000, replace_interval_ms=3_000)
NARROW_LAG = LagSettings(requests_max=12, bytes_max=1_000_000, timeout_ms=1_500)
READS_SHARE = 0.75
FIRST_SEED_WITH_CLEAN_DISKS = 300_000_000
"""Tests name lower seeds, which keep their options."""
DEADLY_READ_SHARE = 0.25
CLOCK_JUMP_SHARE = 0.15
CLOCK_JUMPS_US = (-86_400_000_000, -40_000_000, 40_000_000, 86_400_000_000)


@dataclass(frozen=True)
class ReadOptions:
    """How a cell and its clients use unordered reads."""

    lanes: int = 1
    extra_max: int = 2
    """After each drawn request, a client sends up to this many reads without a pause."""
    keys: int = KEYS
    """With few keys, most reads race with a write."""
    prefixes: tuple[bytes, ...] = (b"get ", b"coin ", b"noise ", b"maybe ")
    plain_share: float = 0.0
    """Share of the domains whose wrapper has no reads."""
    misplaced_share: float = 0.0
    """Share of the batches for which the origin names a position that is too low or too high. That must be safe."""
    faults: int = 0
    """Domains that begin to misbehave on reads only."""
    lethal_share: float = 0.0
    """Share of reads among the requests that kill every domain."""
    detached_share: float = 0.0
    """Share of the reads that are slow, and that the domains detach."""


@dataclass(frozen=True)
class Options:
    """What may go wrong in a run, and how tight its bounds are."""

    f: int
    clients: int
    requests_per_client: int
    think_us: int
    """A client waits up to this long between a reply and its next request."""
    is_faulty: bool
    loss: float
    duplication: float
    spike: float
    crashes: int
    """Members that crash: servers first; within the bound."""
    returns: bool
    """Servers that crash come back after a while."""
    lost_disks: bool
    """Some of them without what they had written."""
    relapses: int
    """Times that a server which is joining ends, and comes back or not."""
    power_losses: int
    """Times that the whole cell loses power, with everything that was not synced."""
    stays_away: bool
    """After the first loss of power one server does not come back."""
    checkpoint_entries: int
    """Entries between two checkpoints of the cell state."""
    is_witness_down: bool
    """One of the crashes is a witness's."""
    is_witness_restarted: bool
    """A witness crashes, if the bound leaves room for it, and comes back with its memory."""
    isolation: bool
    """One of the crashes is instead a server that the others cannot reach for longer than the crash timeout."""
    short_cuts: int
    """One-way cuts, shorter than the crash timeout."""
    kinds: tuple[str, ...]
    """Classes of misbehaviour that domains may show."""
    domain_faults: int
    """How many domains begin to misbehave, one after the other as the bound allows."""
    domain_kills: int
    latent_faults: int
    """Domains in which a row silently becomes another one."""
    boot_faults: int
    """Fresh domains that fail before they serve."""
    is_hello_wrong: bool
    """One of the first domains claims a wrong position."""
    is_poisoned: bool
    """A request kills every domain that executes it, and an operator decides about it."""
    full_disks: int
    """Times that a server's disk takes no state parts for a while."""
    slow_domain: int
    """How many times slower one domain of the cell is; 0: none."""
    clock_steps: int
    """Jumps of an intake server's clock, by seconds or by a year."""
    checkpoints: int
    recoveries: int
    """Proactive recoveries that an operator asks for."""
    recovery_updates: int
    """`U_recovery`; 0: none begins by itself."""
    refresh_updates_max: int
    own_entries_max: int
    """Agreement refuses entries beyond these."""
    history_bytes_max: int
    """Decided batches that agreement keeps for those who are behind; who is farther gets a snapshot."""
    open_requests_max: int
    """Intake refuses requests beyond these."""
    power_us_max: int
    """The hypervisor takes up to this long to suspend or resume."""
    exports: int = 0
    """States that an operator wants in a file."""
    is_upgraded: bool = False
    """The newest program may be about: each server that starts again is one, and the others but for `old_servers`."""
    still_servers: int = 0
    """Managers that stand still for a while, though their agreement answers."""
    is_blocking: bool = False
    """The service executes nothing while it gives its state."""
    extra_active: int = 0
    """Active domains beyond those that a vote needs, so that a server may have two."""
    common_defects: int = 0
    """Times that an active and a passive domain of one server, which share an image, begin to misbehave alike."""
    old_servers: tuple[int, ...] = ()
    """Servers that begin as the older program."""
    old_version: int = FLOOR_VERSION
    """The protocol version of the older program."""
    new_version: int = NEWEST_VERSION
    """The protocol version of the newer program."""
    has_images: bool = False
    """Domains are booted from images, which can be rolled out."""
    roll_outs: int = 0
    """Images that an operator rolls out, and that are right."""
    bad_roll_outs: int = 0
    """And that are not."""
    proving_votes: int = 3
    """Votes that a new image has to give."""
    resolves_held: bool = False
    """The cell skips or retries held requests by itself."""
    common_cause: str = ""
    """What ends the domains of all servers at some time, beyond the bound; one of `COMMON_CAUSES`."""
    commands: int = 0
    """Commands that an operator gives meanwhile."""
    is_best_effort: bool = False
    """Correct domains may differ, and can rewind."""
    nondeterministic_shares: tuple[float, ...] = ()
    """For the first clients: the share of their requests that have several results."""
    planned_stops: int = 0
    """Servers that are asked to stop, and are started again."""
    maintenance_ms: int = 0
    """How long the absence of such a server raises no alarm. With 0, maintenance and alarms are not simulated."""
    mode_name: ModeName = "spare"
    """Not drawn: whoever runs the seed says it."""
    log_bytes_max: int = 256 * 1024 * 1024
    """Bytes of the log between two checkpoints of the cell state; not drawn either."""
    is_host_broken: bool = False
    """One server can run no domain for longer than it stays in the cell without one."""
    spool: SpoolSettings = SpoolSettings()  # noqa: RUF009  (frozen)
    """When waiting updates go to disk."""
    records_kept: int = RECORDS_KEPT
    reads: ReadOptions | None = None
    """None: every request is ordered."""
    clock_jump_us: int = 0
    """The clocks of all servers jump by this much, and the servers watch their clocks; 0: neither happens."""
    backlog: SpoolSettings = SpoolSettings(disk_bytes_max=0)  # noqa: RUF009  (frozen)
    """What is kept for absent servers; by default nothing, so that they return from snapshots."""
    fetch_bytes_max: int = 4_000
    older_disk_share: float = 0.0
    """Share of the disks that are an older copy when their server resumes. That is no fault."""
    layout: tuple[tuple[str, ...], ...] = ()
    """For each server, the images of its first domains; empty if all boot the same."""
    clean_disks: CleanDiskSettings = CleanDiskSettings()  # noqa: RUF009  (frozen)
    """By default there are none."""
    damaged_disks: int = 0
    """Clean disks whose later clones all misbehave alike."""
    image_defect: str = ""
    """What all domains on the defective image get wrong; one of `images.DEFECTS`."""
    stopped_boot_ms: int = 0
    """Passive replicas are stopped, and take up to this long to boot; 0: they are suspended."""

    @property
    def mode(self) -> Mode:
        """How the cell replicates."""
        return mode_of(self.mode_name, self.f, "best-effort" if self.is_best_effort else "strict")

    def agreement_settings(self) -> AgreementSettings:
        """Times and limits of the agreement stage."""
        return AgreementSettings(own_entries_max=self.own_entries_max, history_bytes_max=self.history_bytes_max)

    def core_settings(self, server: int) -> CoreSettings:
        """Bounds and times of a manager."""
        return CoreSettings(
            server=server,
            mode=self.mode,
            client_table_entries_max=CLIENT_TABLE_ENTRIES_MAX,
            open_requests_max=self.open_requests_max,
            request_bytes_max=1000,
            buffer_entries_max=10_000,
            buffer_bytes_max=10_000_000,
            progress_ms=300,
            sync_ms=700,
            stall_start_ms=250,
            feed=self.feed_settings(),
            faults=FaultSettings(
                stall_start_ms=250,
                stall_max_ms=4_000,
                extra_active=self.mode.extra_active(self.extra_active),
                boot_ms=self.stopped_boot_ms,
            ),
            watch=WatchSettings(applied_timeout_ms=3_000, state_timeout_ms=2_000, execution_limit_ms=8_000),
            repair=RepairSettings(
                is_immediate=self.mode.has_passive_replicas,
                timeout_ms=2_000 + self.stopped_boot_ms,
                feed=self.feed_settings(),
                fetch_bytes_max=self.fetch_bytes_max,
                domains_to_join=len(self.mode.first_roles),
                extra_active=self.mode.extra_active(self.extra_active),
            ),
            lag=self.lag_settings(),
            spool=self.spool,
            backlog=self.backlog,
            clean_disks=self.clean_disks,
            records_kept=self.records_kept,
            disputes=replace(DISPUTES, timeout_ms=DISPUTES.timeout_ms + self.stopped_boot_ms),
            resolves_held=self.resolves_held,
            asks_for_reads=self.reads is not None,
            has_several_images=bool(self.layout),
            has_second_image=bool(self.layout) and len(set(self.layout[server])) > 1,
            recovery=RecoverySettings(
                updates=self.recovery_updates,
                resilient_every=3,
                timeout_ms=10_000,
                proving_votes=self.proving_votes,
            ),
        )

    def lag_settings(self) -> LagSettings:
        """How far a server may be behind."""
        return NARROW_LAG if self.still_servers else LagSettings()

    def feed_settings(self) -> FeedSettings:
        """When passive domains are refreshed."""
        return FeedSettings(
            refresh_updates_max=self.refresh_updates_max,
            refresh_bytes_max=10_000,
            refresh_lag_max=200,
            batch_bytes_max=4_000,
            is_passive_kept_running=False,
            has_updates=self.mode.has_passive_replicas,
            is_passive_stopped=self.stopped_boot_ms > 0,
        )


def _draw_domain_faults(draw: random.Random, f: int, *, is_faulty: bool) -> dict[str, Any]:
    """Draw how domains fail; whole classes of faults are on or off."""
    kinds = tuple(kind for kind in KINDS if draw.random() < 0.5)
    has_faults = is_faulty and bool(kinds) and draw.random() < 0.7
    has_kills = is_faulty and draw.random() < 0.35
    has_latent = is_faulty and draw.random() < 0.2
    return {
        "kinds": kinds,
        "domain_faults": draw.randint(1, f + 2) if has_faults else 0,
        "domain_kills": draw.randint(1, f) if has_kills else 0,
        "latent_faults": draw.randint(1, f) if has_latent else 0,
        "boot_faults": draw.randint(1, 2) if is_faulty and draw.random() < 0.3 else 0,
        "is_hello_wrong": is_faulty and draw.random() < 0.04,
        "is_poisoned": is_faulty and draw.random() < 0.18,
        "full_disks": draw.randint(0, 2) if is_faulty and draw.random() < 0.2 else 0,
    }


def _draw_returns(draw: random.Random, crashes: int, *, is_faulty: bool) -> dict[str, Any]:
    """Draw who comes back, and how."""
    returns = crashes > 0 and draw.random() < 0.7
    power_losses = draw.choice((1, 1, 2)) if is_faulty and draw.random() < 0.25 else 0
    return {
        "returns": returns,
        "lost_disks": returns and draw.random() < 0.4,
        "relapses": draw.randint(1, 2) if returns and draw.random() < 0.3 else 0,
        "power_losses": power_losses,
        "stays_away": power_losses > 0 and draw.random() < 0.2,
        "checkpoint_entries": draw.choice((20, 60, 150)),
    }


def draw_options(seed: int, mode_name: ModeName = "spare") -> Options:
    """Draw what happens in a run. Most cells have unordered reads."""
    drawn, draw = _draw_later_release(seed, draw_without_reads(seed, mode_name)), random.Random(f"reads {seed}")
    drawn = _draw_backlog(seed, _draw_planned_stops(seed, _draw_clock_jump(seed, drawn)))
    if seed >= FIRST_SEED_WITH_CLEAN_DISKS and seed % 2 and mode_name == "spare":
        drawn = with_clean_disks(seed, drawn)
    if draw.random() >= READS_SHARE:
        return drawn
    reads = ReadOptions(
        lanes=draw.choice((1, 2, 8)),
        extra_max=draw.choice((1, 2, 3)),
        keys=draw.choice((2, KEYS, KEYS)),
        prefixes=ReadOptions.prefixes + draw.choice((*[()] * 7, (b"append k0 ",), (b"append k0 ",), (b"",))),
        plain_share=draw.choice((0, 0, 0, 0, 0, 0.3)),
        faults=draw.choice((0, 1, 2)) if drawn.is_faulty and drawn.mode.is_voting else 0,
        lethal_share=draw.choice((0, 0.5, 1)),
        misplaced_share=draw.choice((0, 0, 0.05)),
        detached_share=detaching.share_of(seed),
    )
    has_other_cause = drawn.is_poisoned or drawn.common_cause or drawn.is_host_broken or drawn.old_servers
    if drawn.is_faulty and not has_other_cause and draw.random() < DEADLY_READ_SHARE:
        return replace(drawn, is_poisoned=True, reads=replace(reads, lethal_share=1))
    return replace(drawn, reads=reads)


def draw_without_reads(seed: int, mode_name: ModeName = "spare") -> Options:
    """Draw a run in which every request is ordered. Reads would change the course of a seed that a test names.

    Two seeds in ten start with a server of the previous release; some of these are upgraded while they run.
    In all other seeds every server runs the newest version from the start.
    """
    drawn = replace(draw_pinned_options(seed, mode_name), new_version=NEWEST_VERSION)
    drawn = _draw_spool(seed, drawn)
    draw = random.Random(f"versions {seed}")
    old_version = draw.choice((FLOOR_VERSION, FLOOR_VERSION, *[NEWEST_VERSION] * 8))
    if old_version == NEWEST_VERSION:
        return _draw_determinism(seed, _draw_common_cause(seed, replace(drawn, is_upgraded=True, old_servers=())))
    return replace(drawn, old_version=old_version, old_servers=drawn.old_servers or (draw.randrange(drawn.f + 1),))


def _draw_backlog(seed: int, drawn: Options) -> Options:
    """Let most servers resume. Some backlogs overflow, and some updates are sent in pieces."""
    draw = random.Random(f"backlog {seed}")
    backlog = SpoolSettings(draw.choice((0, 300, 300, *[1 << 20] * 7)), memory_entries=draw.choice((0, 16, 1000)))
    share = draw.choice((0, 0, 0.5)) if drawn.is_faulty else 0
    return replace(drawn, backlog=backlog, fetch_bytes_max=draw.choice((12, 100, 4_000)), older_disk_share=share)


def with_clean_disks(seed: int, drawn: Options) -> Options:
    """Give a cell clean disks, and recoveries that use them."""
    draw = random.Random(f"clean disks {seed}")
    settings = CleanDiskSettings(1, draw.choice((5, 20, 5_000)), backoff_ms=draw.choice((200, 1_000)))
    is_damaged = drawn.is_faulty and not drawn.common_cause and draw.random() < 0.4
    drawn = replace(drawn, recovery_updates=draw.choice((0, 15, 25)))
    if draw.random() < 0.8:
        drawn = replace(drawn, is_upgraded=True, old_servers=())
    return replace(drawn, clean_disks=settings, damaged_disks=int(is_damaged))


def _draw_clock_jump(seed: int, drawn: Options) -> Options:
    draw = random.Random(f"clock jump {seed}")
    is_jumping = drawn.is_faulty and draw.random() < CLOCK_JUMP_SHARE
    return replace(drawn, clock_jump_us=draw.choice(CLOCK_JUMPS_US)) if is_jumping else drawn


def _draw_planned_stops(seed: int, drawn: Options) -> Options:
    draw = random.Random(f"planned stops {seed}")
    count = draw.choice((0, 0, 0, 0, 0, 0, 1, 3))
    return replace(drawn, planned_stops=count, maintenance_ms=draw.choice((500, 2_000, 60_000)) if count else 0)


def _draw_later_release(seed: int, drawn: Options) -> Options:
    """Give some runs with the later options a server of the previous release too. A restart upgrades that server."""
    draw = random.Random(f"version 6 {seed}")
    if drawn.old_servers or draw.randrange(5):
        return drawn
    return replace(drawn, old_servers=(draw.randrange(drawn.f + 1),))


def _draw_spool(seed: int, drawn: Options) -> Options:
    """Let half of the cells treat every snapshot as a large one: updates go to disk, and old records are dropped."""
    draw = random.Random(f"spool {seed}")
    if draw.random() < 0.5:
        return drawn
    spool = SpoolSettings(draw.choice((300, 1 << 20, 1 << 20)), memory_entries=draw.choice((0, 0, 2, 8)))
    return replace(drawn, spool=spool, records_kept=draw.choice((0, 20)))


def _draw_common_cause(seed: int, drawn: Options) -> Options:
    """Let some of the cells that can boot ended domains again need that."""
    draw = random.Random(f"common cause {seed}")
    if drawn.mode_name != "spare":
        return drawn
    if not drawn.is_faulty or draw.random() >= COMMON_CAUSE_SHARE:
        drawn = replace(drawn, resolves_held=draw.random() < 0.5)
        may_break = drawn.is_faulty and not drawn.power_losses and not drawn.is_poisoned
        return replace(drawn, is_host_broken=may_break and draw.random() < BROKEN_HOST_SHARE)
    return with_common_cause(drawn, draw.choice(COMMON_CAUSES), commands=draw.choice((0, 0, 2, 4)))


def with_common_cause(options: Options, cause: str, commands: int = 0) -> Options:
    """Return the options of a cell of the newest version in which `cause` happens."""
    newest = replace(options, is_upgraded=True, old_servers=(), new_version=NEWEST_VERSION)
    return replace(newest, common_cause=cause, commands=commands, resolves_held=True, is_poisoned=False)


def _draw_determinism(seed: int, drawn: Options) -> Options:
    """Give some of the cells that can have it best-effort determinism."""
    draw = random.Random(f"determinism {seed}")
    if drawn.mode_name != "spare" or draw.random() >= BEST_EFFORT_SHARE:
        return drawn
    shares = draw.choice(((), (0.2,), (1.0,), (1.0,), (0.3, 0.3, 0.3)))
    return replace(drawn, is_best_effort=True, nondeterministic_shares=shares)


def draw_pinned_options(seed: int, mode_name: ModeName = "spare") -> Options:
    """Draw a run at the version of the previous release; a baseline gets only what it has and tolerates.

    Its draws do not change, so a seed that a test names keeps its options.  Draw new options in `draw_options`.
    """
    draw = random.Random(f"options {seed}")
    f = draw.choice((1, 2))
    is_faulty = draw.random() < 0.9
    crashes = draw.randint(1, f) if is_faulty and draw.random() < 0.45 else 0
    is_lossy = is_faulty and draw.random() < 0.5
    clients = draw.randint(3, 6)
    drawn = Options(
        f=f,
        clients=clients,
        requests_per_client=-(-draw.randint(100, 160) // clients),
        think_us=draw.choice((50_000, 200_000, 300_000)),
        is_faulty=is_faulty,
        loss=draw.choice((0.0, 0.01, 0.05)) if is_lossy else 0.0,
        duplication=draw.choice((0.0, 0.02)) if is_lossy else 0.0,
        spike=draw.choice((0.0, 0.005, 0.02)) if is_faulty else 0.0,
        crashes=crashes,
        is_witness_down=crashes > 0 and draw.random() < 0.25,
        is_witness_restarted=is_faulty and draw.random() < 0.35,
        isolation=crashes > 0 and draw.random() < 0.3,
        short_cuts=draw.randint(0, 3) if is_faulty else 0,
        slow_domain=draw.choice((0, 0, 10, 40)) if is_faulty else 0,
        clock_steps=draw.randint(0, 2) if is_faulty else 0,
        checkpoints=draw.randint(0, 2),
        recoveries=draw.choice((0, 0, 1, 2)),
        recovery_updates=draw.choice((0, 0, 25, 60)),
        refresh_updates_max=draw.choice((3, 10, 40)),
        own_entries_max=draw.choice((8192, 8192, 1)),
        history_bytes_max=draw.choice((HISTORY_BYTES_AMPLE, 20_000, 12_000)),
        open_requests_max=draw.choice((200, 200, 2)),
        power_us_max=draw.choice((5_000, 5_000, 200_000)),
        **_draw_returns(draw, crashes, is_faulty=is_faulty),
        **_draw_domain_faults(draw, f, is_faulty=is_faulty),
    )
    # What is drawn last changes no other draw of a seed.
    drawn = replace(drawn, exports=draw.choice((0, 0, 1, 2)))
    has_bad = is_faulty and draw.random() < 0.3
    good, bad = draw.choice((0, 0, 1, 2)), draw.choice((1, 1, 2)) if has_bad else 0
    drawn = replace(
        drawn,
        has_images=good + bad > 0,
        roll_outs=good,
        bad_roll_outs=bad,
        proving_votes=draw.choice((1, 3, 8)),
        mode_name=mode_name,
    )
    drawn = replace(drawn, is_upgraded=draw.random() < 0.6, new_version=FLOOR_VERSION)
    drawn = replace(drawn, old_servers=tuple(server for server in range(f + 1) if draw.random() < 0.3))
    drawn = replace(drawn, still_servers=1 if is_faulty and draw.random() < 0.2 else 0)
    drawn = replace(drawn, is_blocking=draw.random() < 0.25)
    drawn = replace(drawn, extra_active=1 if draw.random() < 0.15 else 0)
    if drawn.mode.has_passive_replicas:
        # They are two faults.
        return replace(drawn, common_defects=1 if is_faulty and f > 1 and draw.random() < 0.2 else 0)
    # There each fault takes its server with it.  One that leaves for want of history, through no fault of its own,
    # would be one more than the bound allows, and those that are left too few to fill anybody's domain.
    drawn = replace(drawn, recoveries=0, recovery_updates=0, history_bytes_max=HISTORY_BYTES_AMPLE, **_NO_IMAGES)
    return drawn if drawn.mode.is_voting else replace(drawn, **_CRASHES_ALONE)


_NO_IMAGES: Mapping[str, Any] = {"has_images": False, "roll_outs": 0, "bad_roll_outs": 0, "still_servers": 0}
"""A roll-out is a row of recoveries; and what is kept for a server that stands still is bounded in `spare` alone."""
_CRASHES_ALONE: Mapping[str, Any] = {
    "kinds": (),
    "domain_faults": 0,
    "latent_faults": 0,
    "boot_faults": 0,
    "is_hello_wrong": False,
}
"""What is left off where no domain may lie."""


def quiet(f: int) -> Options:
    """Nothing goes wrong but what a test does.  The cell is at the floor; with `is_upgraded`, at the newest."""
    drawn = replace(draw_pinned_options(0), new_version=NEWEST_VERSION)
    off = {
        name: type(getattr(drawn, name))()
        for name in (
            "is_faulty", "loss", "duplication", "spike", "crashes", "returns", "lost_disks", "relapses", "power_losses",
            "stays_away", "is_witness_down", "is_witness_restarted", "isolation", "short_cuts", "kinds",
            "domain_faults", "domain_kills", "latent_faults", "boot_faults", "is_hello_wrong", "is_poisoned",
            "full_disks", "slow_domain", "clock_steps", "checkpoints", "recoveries", "recovery_updates", "exports",
            "has_images", "roll_outs", "bad_roll_outs",
            "is_upgraded", "old_servers", "still_servers", "is_blocking", "extra_active", "common_defects",
        )
    }  # fmt: skip
    ample = {"own_entries_max": 8192, "open_requests_max": 200, "refresh_updates_max": 10, "power_us_max": 5_000}
    return replace(drawn, f=f, clients=3, requests_per_client=40, think_us=300_000, **off, **ample)
