"""The domains of one server: the one that serves, and a fresh one while that is replaced.

The log records which disk has the server's state. Another disk is given up only when that record is durable, so a crash
at any moment leaves a disk from which the log continues. See `docs/internals/rules.md`, X6.
"""

from collections.abc import Iterable

import msgspec
from msgspec.structs import replace

from agreement.errors import StorageError
from agreement.pbft.membership import Value
from agreement.storage import Put, Write
from exec_wrapper.protocol.wire import WrapperHello
from replica_manager.byzantine.context import Context, Scan
from replica_manager.byzantine.feed import Feed
from replica_manager.byzantine.output import Boot, Discard
from replica_manager.core.execution.power import Power, PowerAction
from replica_manager.protocol.identifiers import DomainId, domain_id, generation_of

KEY = b"core/d"
DAMAGE_KEY = b"core/x"
"""The last domain that was found damaged, a space, and the reason."""
BOOT_DOUBLINGS_MAX = 8
STEADY_FACTOR = 10
"""A domain that has run for this many election timeouts counts as healthy again."""


class Disks(Value, frozen=True):
    """The durable record of a server's domains, by generation."""

    serving: int
    """0 if the server has never had a state."""
    last: int
    is_clean: bool = False
    """Whether the serving domain is a founder's first one, and has never answered."""
    image: str = ""
    loaded_format: int = 0
    """The format of the snapshot that the serving domain has loaded. It can write that format too."""
    others: tuple[tuple[int, bool], ...] = ()
    """The disks that a restart discards, each with `Discard.is_kept`."""


def ends_import(writes: Iterable[Write]) -> bool:
    """Return whether the mark of an import may go once these writes are durable.

    That takes the record that the serving domain's disk holds the state. Without it, a restart would replace the disk
    by an empty one, and serve from that.
    """
    records = [write.value for write in writes if isinstance(write, Put) and write.key == KEY]
    return any(not msgspec.msgpack.decode(record, type=Disks).is_clean for record in records)


class Domains:
    """Boots, reboots and destroys the local domains."""

    def __init__(self, context: Context, scan: Scan, feed_type: type[Feed]) -> None:
        self._context, self._feed_type = context, feed_type
        first = int(context.settings.is_founder)
        self.disks = Disks(first, first, is_clean=bool(first))
        for _, value in scan(KEY, KEY + b"\0"):
            try:
                self.disks = msgspec.msgpack.decode(value, type=Disks)
            except (msgspec.DecodeError, UnicodeDecodeError) as error:
                raise StorageError(f"the record of the server's domains cannot be decoded: {error}") from error
        self.serving = feed_type(context, domain_id(context.own, self.disks.serving), is_filled=True)
        self.damage = ""
        """Why the serving domain counts as damaged. Unlike other suspicions, requests would not show it again."""
        for _, value in scan(DAMAGE_KEY, DAMAGE_KEY + b"\0"):
            domain, _space, reason = bytes(value).decode(errors="replace").partition(" ")
            self.damage = self.serving.suspicion = reason if domain == self.serving.domain else ""
        self.fresh: Feed | None = None
        self.failures = 0
        """How often the serving domain has stopped or failed to boot since it was last healthy."""
        self._boot_ms: int | None = context.now_ms if self.disks.serving else None
        self._linked_ms = 0
        self._skipped = 0
        """The last operation whose skip has ended the pause between boots."""
        self._ending: set[DomainId] = set()
        """The domains whose `DESTROY` is outstanding."""
        self._save(self.disks)
        for generation, _ in self.disks.others:
            self._destroy(domain_id(context.own, generation))
        self._maybe_boot()

    def feed_of(self, domain: DomainId) -> Feed | None:
        """Return the feed of a domain that is in use."""
        if self.serving.domain == domain:
            return self.serving
        return self.fresh if self.fresh is not None and self.fresh.domain == domain else None

    def mark_damaged(self, reason: str) -> None:
        """Suspect the serving domain until it is replaced, even if the server restarts."""
        self.damage = self.serving.suspicion = reason
        self._context.write(Put(DAMAGE_KEY, f"{self.serving.domain} {reason}".encode()))

    def _save(self, disks: Disks) -> None:
        self.disks = disks
        self._context.write(Put(KEY, msgspec.msgpack.encode(disks)))

    # -- booting and stopping --------------------------------------------------------------------------------------

    def _maybe_boot(self) -> None:
        if (
            self._boot_ms is not None
            and self._boot_ms <= self._context.now_ms
            and self.serving.domain not in self._ending
        ):
            self._boot_ms, self.serving.power = None, Power.STARTING
            self._context.output.boots.append(Boot(self.serving.domain, self.disks.image, self.disks.is_clean))

    def on_linked(self, domain: DomainId, hello: WrapperHello) -> None:
        """Start to feed a domain."""
        feed = self.feed_of(domain)
        if feed is None:
            self._destroy(domain)  # it was given up while the caller prepared its boot
        elif feed.power is Power.STARTING:
            feed.on_linked(hello)
            if feed is self.serving:
                self._linked_ms = self._context.now_ms
                self._save(replace(self.disks, is_clean=False))

    def on_gone(self, feed: Feed, reason: str) -> None:
        """Destroy a domain that has stopped, hangs or has violated the protocol. The serving one boots again."""
        if feed.power is Power.GONE:
            return
        context = self._context
        context.report("domain_gone", domain=feed.domain, reason=reason)
        feed.on_gone()
        self._destroy(feed.domain)
        if feed is self.serving:
            self._boot_ms = context.now_ms + context.heartbeat_ms * (2 ** min(self.failures, BOOT_DOUBLINGS_MAX) - 1)
            self.failures += 1

    def _destroy(self, domain: DomainId) -> None:
        # The caller carries out the power actions of an output before its boots.
        self._context.output.boots[:] = [boot for boot in self._context.output.boots if boot.domain != domain]
        if domain not in self._ending:
            self._ending.add(domain)
            self._context.output.power.append((domain, PowerAction.DESTROY))

    def on_power_done(self, domain: DomainId, action: PowerAction) -> None:
        """Note that the hypervisor has completed an action."""
        feed = self.feed_of(domain)
        if action is PowerAction.DESTROY:
            self._ending.discard(domain)
            if feed is None:
                self._context.agreement.outbox.when_durable(lambda: self._discard(domain))
            self._maybe_boot()
        elif feed is not None and (feed.power, action) == (Power.SUSPENDING, PowerAction.SUSPEND):
            feed.power = Power.SUSPENDED
        elif feed is not None and (feed.power, action) == (Power.RESUMING, PowerAction.RESUME):
            feed.power = Power.RUNNING

    def _discard(self, domain: DomainId) -> None:
        others = dict(self.disks.others)
        self._context.output.discards.append(Discard(domain, others.pop(generation_of(domain), False)))
        self._save(replace(self.disks, others=tuple(others.items())))

    def on_timer(self, passed_ms: int) -> None:
        """Stop the domains that hang, and boot the serving one when that is due."""
        context, serving = self._context, self.serving
        for feed in filter(None, (serving, self.fresh)):
            feed.silent_ms = feed.silent_ms + passed_ms if feed.is_owing else 0
            limit_ms = context.settings.state_ms if feed.is_streaming else context.settings.execution_limit_ms
            if feed.silent_ms > limit_ms:
                self.on_gone(feed, f"it has not answered for {limit_ms} ms")
        is_steady = context.now_ms - self._linked_ms >= STEADY_FACTOR * context.election_ms
        # Forgive its failures once it has run for a while, or has got past the operation at which it stopped.
        if serving.is_linked and (is_steady or 0 < serving.deadly <= serving.confirmed):
            self.failures = 0
        if self._boot_ms is not None and serving.deadly != self._skipped and serving.deadly in context.journal.skipped:
            self._skipped, self._boot_ms = serving.deadly, context.now_ms  # What stopped the domain is gone.
        self._maybe_boot()

    # -- replacing -------------------------------------------------------------------------------------------------

    def boot_fresh(self, image: str) -> Feed:
        """Boot a clean domain, once the log has its name."""
        context, generation = self._context, self.disks.last + 1
        self.fresh = feed = self._feed_type(context, domain_id(context.own, generation), is_filled=False)
        feed.power = Power.STARTING
        self._save(replace(self.disks, last=generation, others=(*self.disks.others, (generation, False))))

        def boot() -> None:
            if self.fresh is feed:
                context.output.boots.append(
                    Boot(feed.domain, image, True, self.serving.has_state and not self.serving.is_held)
                )

        context.agreement.outbox.when_durable(boot)
        return feed

    def drop_fresh(self) -> None:
        """Destroy the fresh domain."""
        if self.fresh is not None:
            self._destroy(self.fresh.domain)
            self.fresh = None

    def promote(self, image: str, loaded_format: int) -> None:
        """Let the fresh domain serve, and destroy the old one."""
        old, fresh, disks = self.serving, self.fresh, self.disks
        assert fresh is not None
        assert fresh.durable >= 0, "X6: the new state must be on disk before the old one is given up"
        assert fresh.has_state, "X6: the log must continue the new state"
        generation = generation_of(fresh.domain)
        others = [disk for disk in disks.others if disk[0] != generation]
        if disks.serving:
            others.append((disks.serving, bool(old.suspicion)))
            self._destroy(old.domain)
        self._save(Disks(generation, disks.last, False, image, loaded_format, tuple(others)))
        self.serving, self.fresh, self.failures, self._boot_ms, self.damage = fresh, None, 0, None, ""
