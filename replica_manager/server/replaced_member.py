"""Keeps a member that was replaced from running, and says why. `records.replacement` has the reason for the rule."""

from collections.abc import Awaitable, Callable
from contextlib import closing, suppress

from agreement.identifiers import MemberId
from replica_manager.config.paths import CellPaths
from replica_manager.config.schema import Config
from replica_manager.records.events.alarm_hook import AlarmHook
from replica_manager.records.events.file import EventFile
from replica_manager.records.events.log import EventLog
from replica_manager.records.replacement import Replacement
from replica_manager.server.control.control_socket import require_unserved
from replica_manager.server.control.management_port import RevocationSource
from replica_manager.system.clock import SystemClock
from replica_manager.system.manual import locate_pages


async def run_unless_replaced(
    config: Config, member: MemberId, run: Callable[[], Awaitable[int]], *, has_vouched: bool = False
) -> int:
    """Return the exit code of `run`, which runs the member and ends when it learns that its key is revoked.

    With `has_vouched` (`--without`), the server would change its log and answer clients without having heard from
    anyone, so the other members are asked first.

    Raises:
        MemberReplaced: the member's key is revoked.
    """
    replacement = Replacement(config, member)
    if has_vouched and replacement.find() is None:
        await RevocationSource(config, member).fetch(())
    await _end_if_replaced(config, member, replacement)
    if has_vouched:
        replacement.require_current_state()
    code = await run()
    await _end_if_replaced(config, member, replacement)
    return code


async def _end_if_replaced(config: Config, member: MemberId, replacement: Replacement) -> None:
    if (error := replacement.find()) is None:
        return
    paths = CellPaths.of(config)
    require_unserved(paths.member_socket(member))  # a process that still runs owns the event file
    with suppress(OSError):  # without the mark, the key directory still has the revocation
        replacement.note(replacement.own_key())
    file = EventFile(paths.member_event_file(member))
    with closing(EventLog(member.number, SystemClock().wall_us, file)) as events:
        hook = AlarmHook(config.alarm, config.cell.name, events) if config.alarm.command and member.is_server else None
        events.record("member_replaced", text=str(error), hint=locate_pages(error.hint))
        if hook is not None:
            await hook.close()
    raise error
