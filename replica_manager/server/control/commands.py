"""The operator commands that change a running cell. Most of them wait until their effect is visible."""

import asyncio
from collections.abc import Callable
from typing import NoReturn

from replica_manager.core.cell.copies import copies, has_enough_without
from replica_manager.core.cell.entries import ClockAccepted
from replica_manager.core.cell.entries.images import RejectImage
from replica_manager.core.cell.recoveries import LIGHTWEIGHT
from replica_manager.core.cell.transitions.images import domains_to_reject, rejection_objection
from replica_manager.core.cell.transitions.rollout import image_set_objection
from replica_manager.protocol import control_results
from replica_manager.protocol.control_errors import SKIP_ANYWAY, RequestRefused
from replica_manager.protocol.control_methods import Control, Handler
from replica_manager.protocol.control_results import Document, Rejection, Started
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.member_state import MemberState
from replica_manager.protocol.reasons import display_reason
from replica_manager.protocol.roles import DomainRecord, Role
from replica_manager.server.clock_monitor import ClockMonitor
from replica_manager.server.replica import ReplicaServer

LOOK_S = 0.05
EFFECT_S = 10.0
"""A command with no visible effect after this time has had none: a round or a membership change came first."""
IN_DOUBT = "its client may have a reply, because a server has left or the cell has restarted since it was ordered"


class OperatorCommands:
    """The control socket handlers for these commands. Each raises `RequestRefused` if it is invalid or has no
    effect.
    """

    def __init__(self, server: ReplicaServer, leave: Callable[[], None]) -> None:
        """`leave` makes the server leave the cell and then exit."""
        self._server = server
        self._leave = leave

    def by_name(self) -> dict[str, Handler]:
        """Return the handlers for the control socket."""
        return (
            Control.resolve.served_by(self.resolve)
            | Control.activate.served_by(self.activate)
            | Control.retire.served_by(self.retire)
            | Control.recover.served_by(self.recover)
            | Control.roll.served_by(self.roll)
            | Control.halt_roll.served_by(self.halt_roll)
            | Control.reject_image.served_by(self.reject_image)
            | Control.leave.served_by(self.leave)
        )

    async def resolve(self, sequence: int, action: str, accepts_loss: bool = False) -> Document:
        """Decide about the open request `sequence`. `action` is `skip` or `retry`."""
        self._require_serving()
        if action == "skip" and not accepts_loss and self._server.core.skip_may_lose_write(sequence):
            raise RequestRefused("no_effect", f"sequence {sequence} is unchanged: {IN_DOUBT}", SKIP_ANYWAY)
        objection = await self._server.resolve(sequence, action)
        if objection:
            raise RequestRefused(
                "no_effect", f"sequence {sequence} is unchanged: {display_reason(objection)}", "see spare explain"
            )
        return {"sequence": sequence, "action": action}

    async def activate(self, domain: str) -> Document:
        """Activate the passive replica `domain`."""
        record = self._domain(domain, Role.PASSIVE)
        self._server.order_activation(record.domain)
        return await self._await_role(record.domain, Role.ACTIVE)

    async def retire(self, domain: str, reason: str = "") -> Document:
        """Retire `domain`. A repair then replaces it."""
        record = self._domain(domain, Role.PASSIVE, Role.ACTIVE, Role.STARTING)
        cell = self._server.core.cell
        if record.role is not Role.STARTING and len(copies(cell)) <= cell.threshold:
            why = f"without {record.domain}, too few domains would be left to answer requests or to load a replacement"
            raise RequestRefused("no_effect", why, "wait for the repair; see spare status")
        self._server.order_retirement(record.domain, reason or "the operator retired it")
        return await self._await_role(record.domain, Role.RETIRED)

    async def recover(self, kind: str = LIGHTWEIGHT) -> Started:
        """Start a proactive recovery of the given `kind`, and return its number."""
        self._require_serving()
        mode = self._server.core.cell.mode
        if not mode.has_passive_replicas:
            reason = f'mode = "{mode.name}" has no passive domains and therefore no proactive recovery'
            raise RequestRefused("no_effect", reason, "this mode is only a baseline for measurements")
        asked, token = self._server.core.recovery_answers, self._server.order_recovery(kind)
        await _takes_effect(lambda: asked[token] is not None)
        number = asked.pop(token)
        if number:
            return {"number": number, "kind": kind}
        why = (
            "the cell did not agree on the command in time"
            if number is None
            else "another recovery or a roll-out is in progress"
        )
        raise RequestRefused("no_effect", f"no recovery was started: {why}", "see spare status")

    async def roll(self, images: dict[int, str]) -> Started:
        """Start a roll-out of `images`, which maps servers to image names, and return its number."""
        self._require_serving()
        if objection := image_set_objection(self._server.core.cell, images):
            raise RequestRefused("no_effect", f"no roll-out was started: {objection}")
        asked, token = self._server.core.roll_out_answers, self._server.order_roll_out(images)
        await _takes_effect(lambda: asked[token] is not None)
        answer = asked.pop(token)
        if isinstance(answer, int):
            return {"number": answer}
        why = display_reason(answer) if answer else "the cell did not agree on the command in time"
        raise RequestRefused("no_effect", f"no roll-out was started: {why}")

    async def halt_roll(self, reason: str = "") -> Started:
        """Halt the current roll-out, which then rolls back, and return its number."""
        self._require_serving()
        roll_outs = self._server.core.cell.roll_outs
        current = roll_outs.current
        if current is None or current.halted:
            why = (
                "no roll-out is in progress"
                if current is None
                else f"the roll-out is already rolling back: {display_reason(current.halted)}"
            )
            raise RequestRefused("no_effect", f"nothing to halt: {why}", "see spare image history")
        self._server.halt_roll_out((reason or "the operator halted it")[:200])
        if await _takes_effect(lambda: current.halted or current.ended_at or roll_outs.current is not current):
            return {"number": current.number}
        raise RequestRefused("no_effect", "the cell did not agree on the halt in time", "see spare events")

    async def reject_image(self, image: str, dry_run: bool = False) -> Rejection:
        """Retire all domains on `image`, and stop counting their votes. With `dry_run`, only name them."""
        cell = self._server.core.cell
        self._require_serving()
        if objection := rejection_objection(cell, image):
            raise RequestRefused("no_effect", f"{image} cannot be rejected: {objection}", "see spare status")
        domains = {record.domain for record in domains_to_reject(cell, image)}
        present = [str(domain) for domain in sorted(domains) if cell.is_present(domain)]
        if not dry_run:
            self._server.order(RejectImage(image))
            if not await _takes_effect(
                lambda: domains.isdisjoint(domain.domain for domain in domains_to_reject(cell, image))
            ):
                raise RequestRefused("no_effect", "the cell did not agree on the command in time", "see spare status")
        return {"image": image, "domains": present}

    def leave(self) -> Document:
        """Make this server leave the cell and exit. The response is sent before it has left."""
        self._require_serving()
        core = self._server.core
        if core.cell.live_servers == (core.settings.server,):
            raise RequestRefused(
                "last_server", "the last server cannot leave", "to stop the whole cell, run spare deploy --stop"
            )
        if not has_enough_without(core.cell, core.settings.server):
            reason = "the other servers have too few domains to continue without this one"
            raise RequestRefused("no_effect", reason, "wait for the repair; see spare status")
        self._leave()
        return {"leaving": core.settings.server}

    def _require_serving(self) -> None:
        member_state = self._server.core.member_state
        if member_state is not MemberState.SERVING:
            raise RequestRefused("not_ready", f"this server is {member_state.value}", "wait until it serves")

    def _domain(self, name: str, *roles: Role) -> DomainRecord:
        self._require_serving()
        record = self._server.core.cell.domains.get(DomainId(name))
        if record is None:
            raise RequestRefused("unknown_domain", f"the cell has no domain {name}", "see spare replicas")
        if record.role not in roles:
            wanted = " or ".join(role.value for role in roles)
            raise RequestRefused("wrong_role", f"domain {name} is {record.role.value}, not {wanted}")
        return record

    async def _await_role(self, domain: DomainId, role: Role) -> Document:
        domains = self._server.core.cell.domains
        if await _takes_effect(lambda: (record := domains.get(domain)) is None or record.role is role):
            return {"domain": domain, "role": role.value}
        hint = "a stalled request or a membership change may have taken precedence; see spare events"
        raise RequestRefused("no_effect", f"domain {domain} is still {domains[domain].role.value}", hint)


async def _takes_effect(has_effect: Callable[[], object]) -> bool:
    for _ in range(round(EFFECT_S / LOOK_S)):
        if has_effect():
            return True
        await asyncio.sleep(LOOK_S)
    return False


def refuse_injection(_command: Document) -> NoReturn:
    """Handle the command `inject` in a cell that does not allow fault injection."""
    message = "fault injection works only in a one-machine cell that enables it and has an embedded hypervisor"
    raise RequestRefused("refused", message, "set fault_injection = true at the top of the configuration file")


# -- comparing the members' clocks, and `spare clock accept` ---------------------------------------------------


class ClockExchange:
    """Connects a `ClockMonitor` with a running server."""

    def __init__(self, clocks: ClockMonitor, server: ReplicaServer, skew_ms: int) -> None:
        """`skew_ms` is `max_clock_skew_ms`."""
        self._clocks, self._server, self._skew_us = clocks, server, skew_ms * 1000

    def tick(self) -> None:
        """Judge the clocks, and send a reading to every linked member."""
        core, channel = self._server.core, self._server.channel
        self._clocks.look(self._service_us())
        self._server.monitor.clock_conditions = self._clocks.conditions
        for member in sorted(core.other_members):
            if channel.transport.is_up(member):
                channel.post(member, self._clocks.watch.reading_for(member, self._clocks.now()))

    async def accept(self) -> control_results.ClockAccepted:
        """Trust this server's clock, and make the service's time follow it. This is a control socket handler.

        Raises:
            RequestRefused: the clocks differ, or the cell cannot order the change.
        """
        self._clocks.accept()
        core, ahead_us = self._server.core, self._ahead_us()
        if not ahead_us:
            return {"released_s": 0}
        if core.member_state is not MemberState.SERVING:
            raise RequestRefused("not_ready", f"this server is {core.member_state.value}", "wait until it serves")
        self._server.order(ClockAccepted(self._clocks.now().wall_us))
        for _ in range(round(EFFECT_S / LOOK_S)):
            await asyncio.sleep(LOOK_S)
            if not self._ahead_us():
                return {"released_s": round(ahead_us / 1e6, 3)}
        raise RequestRefused("no_effect", "the service's time is still ahead", "see spare status, and try again")

    def _service_us(self) -> int:
        """A learner reads old entries, whose time an operator may have set back since."""
        core = self._server.core
        return 0 if core.member_state is MemberState.LEARNING else core.cell.newest_clock_us

    def _ahead_us(self) -> int:
        ahead_us = self._service_us() - self._clocks.now().wall_us
        return ahead_us if ahead_us > self._skew_us else 0
