"""The I/O of repairs: boots domains, and stores and reads snapshot parts, as the core directs."""

from collections.abc import Callable, Coroutine, Sequence
from typing import Any

from exec_wrapper.protocol.wire import StatePart
from replica_manager.core.manager import ManagerCore
from replica_manager.core.output import CoreOutput, FreshBoot, PartWanted
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.peer_messages import Part
from replica_manager.server.transfer.part_spool import PartSpool

BootDomain = Callable[[DomainId, str, bool], Coroutine[Any, Any, str | None]]
"""`(domain, image, is_fresh)`: boots a domain from a clean image, or from its own disk, which is based on that image.
Returns why that failed, or None. An empty `image` means the configured one.
"""


class RepairShell:
    """Carries out the disk and hypervisor work that the core requests for repairs."""

    def __init__(
        self,
        core: ManagerCore,
        spool: PartSpool,
        boot: BootDomain,
        post_part: Callable[[int, Part], None],
        spawn: Callable[[Coroutine[Any, Any, None]], None],
        touch: Callable[[], None],
        record: Callable[[str, dict[str, Any]], None],
    ) -> None:
        """Store the collaborators.

        `spawn` runs a coroutine in the background. `touch` schedules a flush of the core's output.
        """
        self._core = core
        self._spool = spool
        self._boot = boot
        self._post_part = post_part
        self._spawn = spawn
        self._touch = touch
        self._record = record

    def carry_out(self, output: CoreOutput) -> None:
        """Store, send and delete the parts, and start the boots, that `output` lists."""
        for domain, part in output.parts:
            self._keep(domain, part)
        for wanted in output.parts_wanted:
            self._send_part(wanted)
        for point in output.points_ended:
            self._spool.drop(point)
        for fresh in output.boots:
            self._spawn(self._boot_all([fresh], is_fresh=True))
        if output.boots_from_disk:
            records = self._core.cell.domains
            back = [FreshBoot(domain, records[domain].image) for domain in output.boots_from_disk]
            self._spawn(self._boot_all(back, is_fresh=False))

    def _keep(self, domain: DomainId, part: StatePart) -> None:
        try:
            self._spool.keep(part.point, domain, part.index, part.data)
        except OSError as error:
            self._record("state_part_lost", {"domain": domain, "point": part.point, "reason": str(error)})

    def _send_part(self, wanted: PartWanted) -> None:
        # An unreadable part is sent as an empty one. It fails the digest check, so the receiver fetches another copy.
        data = self._spool.read(wanted.point, wanted.domain, wanted.part_index) or b""
        part = Part(wanted.point, wanted.domain, wanted.part_index, data)
        if wanted.receiver is not None:
            self._post_part(wanted.receiver, part)
        else:
            self._core.on_part(part)
            self._touch()

    async def _boot_all(self, domains: Sequence[FreshBoot], *, is_fresh: bool) -> None:
        """Boot the domains one at a time, because parallel boots only slow each other down."""
        for domain, image in domains:
            objection = await self._boot(domain, image, is_fresh)
            if objection is not None:
                self._core.on_boot_failed(domain, objection)
                self._touch()
